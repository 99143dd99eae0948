"""Keeps one agent of the run's newest attempt running on this node."""

import contextlib
import json
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from itertools import count

from ciuic.config import RunConfig
from ciuic.config.launchers import launcher_of
from ciuic.formats.journal.history import AttemptHistory
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.messages import Message
from ciuic.slurm import standard_input
from ciuic.slurm.local_jobs import AGENT_MODULES, started_for
from ciuic.slurm.scheduler.platform import IDENTITY, Silence, exit_marker, node_name
from ciuic.slurm.submission.master import record_master
from ciuic.slurm.submission.platforms import position
from ciuic.slurm.submission.submit import submitter_environment
from ciuic.states import VerdictKind
from ciuic.supervisor.core.model.context import fresh_s
from ciuic.supervisor.core.policy.terminate import FORCE_S
from ciuic.system import files, nfs
from ciuic.system.installation import module_command
from ciuic.system.mounts import on_local_disk
from ciuic.system.process_tree import (
    arguments_of,
    descendants,
    environment_of,
    kill,
    read_process,
    read_table,
)

_EXIT_S = 10.0
_COMMAND = "CIUIC_COMMAND_PID"


class Membership:
    """Runs this node's agent for the newest attempt, at most one at a time.

    `attempt` and `name`: where and as whom it has last joined. `replaced`: another command has taken its place.
    """

    def __init__(
        self, run: RunDir, config: RunConfig, rank: int, command: Sequence[str], say: Callable[[str], None]
    ) -> None:
        self.attempt, self.name, self.replaced = 0, "", False
        self.lost_host = ""  # its predecessor's
        self._run, self._config, self._rank, self._command, self._say = run, config, rank, command, say
        self._agent: subprocess.Popen[bytes] | None = None
        self._restarts, self._kill_at = 0, float("inf")
        self._has_joined = False
        self._local_disk = on_local_disk(run.path)
        self._silences: dict[tuple[int, str], Silence] = {}

    @property
    def pid(self) -> int:
        return self._agent.pid if self._agent else 0

    def superseded(self) -> bool:
        return nfs.exists(self._run.attempt(self.attempt).alive_of(node_name(self._rank, self._restarts + 1)))

    def poll(self, newest: AttemptHistory | None, *, may_join: bool) -> None:
        """Raises ValueError if the agent cannot run here."""
        if newest is None:
            return
        if self._agent is not None:
            self._check(self._agent, newest)
        if self._agent is None and not self.replaced and newest.submitted_at is not None and not newest.ended:
            self._join(newest, may_join=may_join and newest.cancel is None)

    def close(self, *, wait: bool) -> None:
        """End the agent and whatever it has started. `wait`: it is about to exit by itself."""
        agent, self._agent, self._kill_at = self._agent, None, float("inf")
        if agent is None:
            return
        with contextlib.suppress(subprocess.TimeoutExpired):
            agent.wait(_EXIT_S if wait else 0)
        self._kill(self.attempt, self.name, [agent.pid] if agent.returncode is None else [])
        with contextlib.suppress(subprocess.TimeoutExpired):
            agent.wait(_EXIT_S)

    def _check(self, agent: subprocess.Popen[bytes], newest: AttemptHistory) -> None:
        place, code = self._run.attempt(self.attempt), agent.poll()
        self.replaced = self.superseded()
        if newest.cancel is not None:
            self._kill_at = min(self._kill_at, time.monotonic() + FORCE_S)
        if (
            self.replaced
            or code is not None
            or _is_lost(newest, self.name)
            or time.monotonic() > self._kill_at
        ):
            self.close(wait=False)
        elif newest.number != self.attempt or newest.ended:
            self.close(wait=nfs.exists(exit_marker(place, self.name)))
        if code is not None and code > 0 and not self._has_left(self.attempt, self.name):
            raise ValueError(Message("platform.agent_failed", code=code))

    def _join(self, newest: AttemptHistory, *, may_join: bool) -> None:
        place = self._run.attempt(newest.number)
        restarts = next(n for n in count() if not nfs.exists(place.alive_of(node_name(self._rank, n))))
        if restarts:
            before = node_name(self._rank, restarts - 1)
            if nfs.exists(exit_marker(place, before)) or not self._is_gone(newest, restarts - 1):
                return
            self._kill(newest.number, before, [])
            self.lost_host = beat.host if (beat := read_beat(place.beat(before))) else ""
            if not may_join or self._has_left(newest.number, before):
                nfs.touch(exit_marker(place, before))
                return
        name = node_name(self._rank, restarts)
        nfs.make_directory(place.alive)
        # Not empty, or each try on a full disk would use up a name.
        if may_join and files.create_file(place.alive_of(name), b"\n"):
            self.attempt, self.name, self._restarts = newest.number, name, restarts
            if self._rank == 0:
                job = self._config.job.model_copy(update={"command": self._command})
                record_master(self._run, position(os.environ, launcher_of(job)).master)
            me = {"node": name, "index": self._rank, "job_id": newest.job_id, "command": self._command}
            first, self._has_joined = not self._has_joined, True
            with standard_input.for_agent(self._config.job, first=first) as stdin:
                self._agent = subprocess.Popen(
                    module_command("ciuic.agent", self._run.path, newest.number),
                    stdin=stdin,
                    cwd=self._run.path,
                    env=submitter_environment() | {IDENTITY: json.dumps(me), _COMMAND: str(os.getpid())},
                    start_new_session=True,  # the terminal's signals are for the command
                )
            self._say(Message("platform.joined", node=name, total=self._config.job.nodes))

    def _has_left(self, attempt: int, name: str) -> bool:
        beat = read_beat(self._run.attempt(attempt).beat(name))
        return beat is not None and beat.done_code is not None

    def _is_gone(self, newest: AttemptHistory, restarts: int) -> bool:
        """A platform may start the replacement while its predecessor still trains or saves."""
        name = node_name(self._rank, restarts)
        key, place = (newest.number, name), self._run.attempt(newest.number)
        if (key == (self.attempt, self.name) and key not in self._silences) or _is_lost(newest, name):
            return True
        beat, silence = read_beat(place.beat(name)), self._silences.setdefault(key, Silence())
        silent_s = silence.update(beat and beat.sequence)
        locked = self._local_disk and files.lock_is_held(place.alive_of(name))
        if beat and self._local_disk and not locked:
            return True
        if beat and self._is_orphan(beat.pid):
            self.attempt, self.name, self._restarts = newest.number, name, restarts
            self._say(Message("platform.adopted", node=name))
        elif beat and silence.moved:
            self._say(Message("platform.standing_by", node=self._rank, host=beat.host))
        patient = silence.moved or locked or beat is None
        return silent_s > (self._config.monitor.node_silent_s if patient else fresh_s(self._config, 0.0))

    def _is_orphan(self, pid: int) -> bool:
        """Whether this is an agent of the run on this machine, whose command has been killed."""
        agent, words = read_process(pid), arguments_of(pid)
        if agent is None or AGENT_MODULES.isdisjoint(words) or str(self._run.path) not in words:
            return False
        return environment_of(pid).get(_COMMAND) != str(agent.parent)

    def _kill(self, attempt: int, name: str, agents: Sequence[int]) -> None:
        """Outside a container, a killed agent's workers can outlive it."""
        table, roots = read_table(), list(agents)
        for pid in table.keys() - {os.getpid()}:
            variables = environment_of(pid)
            if variables.get("CIUIC_NODE") == name and started_for(self._run, variables) == attempt:
                roots.append(pid)
        for process in (*(table[pid] for pid in roots if pid in table), *descendants(table, roots)):
            kill(process)


def _is_lost(attempt: AttemptHistory, name: str) -> bool:
    failures = (item.failure for item in attempt.generations if item.failure)
    return any(item.verdict == VerdictKind.NODE_LOST and name in item.nodes for item in failures)
