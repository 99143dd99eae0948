"""Judges the end of a command that starts ranks, and the failures of ranks that the command may catch."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ciuic.agent.command.ranks.caught import CaughtFailure
from ciuic.agent.command.ranks.causes import UNSAVED, WELL
from ciuic.agent.command.ranks.discovery import launcher_in_step
from ciuic.agent.command.ranks.parents import Parent, Parents, script_of
from ciuic.agent.command.ranks.survey import Survey
from ciuic.agent.command.ranks.tracker import Rank, RankTracker, dead_launcher
from ciuic.agent.command.ranks.transcript import Blame, Transcript
from ciuic.agent.command.sbatch.job import BatchJob
from ciuic.agent.workers.launch import Launch
from ciuic.agent.workers.worker import Worker
from ciuic.config import RunConfig
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.training import LAUNCHER_DIED, TrainingStatus
from ciuic.slurm.sbatch.commands import has_fallback
from ciuic.states import ExitCode, Phase, Source
from ciuic_hook.shared.process_role import uncaught_path

_PEERS_S = 5.0  # for another node to judge its ranks' exits, and for its heartbeat to be read here
_SUMMARY_S = 2.0  # for torchrun to name the rank after it has named the pid
_OUTLIVED_S = 10.0
_CLOSING_S = 60.0  # a script that ran on for longer after an exception had other work to do


@dataclass(frozen=True, kw_only=True)
class Judgement:
    """`code` is None while nothing is certain. A failure has no `record` if another node's rank explains it."""

    code: int | None = None
    record: WorkerExit | None = None


@dataclass(frozen=True, kw_only=True)
class _EarlyFailure:
    """The failure of a task that never trained, and the ranks that were running at that time."""

    exit: WorkerExit
    at: float
    witnesses: frozenset[tuple[str, int]]


def peer_codes(peers: Mapping[str, Heartbeat], *, stand_ins: bool) -> list[int]:
    """The exit codes in the other nodes' heartbeats."""
    workers = (
        worker for beat in peers.values() for worker in beat.workers if stand_ins or not worker.stand_in
    )
    return [worker.exit_code for worker in workers if worker.exit_code is not None]


class CommandExit:
    """Judges a command's exit. It may be 0 after a crash, so the reports of launchers and srun count too."""

    def __init__(
        self,
        transcript: Transcript,
        tracker: RankTracker,
        batch: BatchJob | None,
        launch: Launch,
        config: RunConfig,
    ) -> None:
        self._transcript, self._tracker, self._batch = transcript, tracker, batch
        self._node, self._index = launch.node, launch.go.members.index(launch.node)
        self._spans_nodes = (
            config.job.launch_mode == "once" and batch is not None and len(launch.go.members) > 1
        )
        self._suspected_at: float | None = None
        self._orphaned_at: float | None = None
        self._doubt: _EarlyFailure | None = None
        self._doubted: WorkerExit | None = None
        self._uncaught = Path(uncaught_path(str(launch.pages), launch.node))
        self._trained = self._launched = False
        self.caught = CaughtFailure(config.monitor, launch.pages)
        self.parents = Parents(launch.pages, launch.node, script_of(config.job, launch.run_dir))
        self._seen: dict[int, tuple[Parent, ...]] = {}  # the parents of launchers and main programs, by pid
        self._newest: tuple[Parent, ...] | None = None  # those of the newest rank or launcher

    @property
    def doubtful(self) -> bool:
        return self._doubt is not None

    def record(self, code: int, now: float) -> WorkerExit:
        """An exit record for the command."""
        return WorkerExit(
            rank=self._index,
            node=self._node,
            code=int(code),
            ended_s=now,
            ordered=False,
            step=0,
            phase=Phase.UNKNOWN,
            last_lines=self._transcript.lines_of(None),
            source=Source.PROCESS,
            stand_in=True,
        )

    def find_parents(
        self, new: Sequence[Rank], survey: Survey, commands: Sequence[Worker], step: int
    ) -> None:
        """Of new ranks, and of the programs whose failure only the output tells."""
        hooked = self._tracker.hooked or not any(one.stand_in for one in commands)
        launchers = [] if hooked else [pid for pid, one in survey.programs.items() if one.launcher]
        for pid in (*launchers, *(one.inner for one in commands)):
            if pid in survey.table and pid not in self._seen:
                self._seen[pid] = self.parents.of(pid, survey.table[pid].parent, commands)
                self._newest = self._seen[pid] if pid in launchers else self._newest
        for rank in new:
            parent = rank.record.parent if rank.record else rank.process.parent
            self._newest = rank.parents = self.parents.of(rank.process.pid, parent, commands)
        for command in commands:
            self.parents.follow(command, step)

    def uncaught(
        self,
        commands: Sequence[Worker],
        peers: Mapping[str, Heartbeat],
        survey: Survey,
        written_at: float,
        now: float,
    ) -> list[WorkerExit]:
        """The held exits of ranks, once they count."""
        blame = self._transcript.blame
        if blame is not None and blame.code != ExitCode.SAVED and self._newest:
            if not self.caught.open and not any(rank.record for rank in self._tracker.past.values()):
                self.caught.hold(self._blamed(blame, "", now), self._newest)
            self._transcript.next_launch()
        codes = {one.pid: one.exit.code if one.exit else None for one in commands}
        failed = any(code not in {*WELL, UNSAVED} for code in peer_codes(peers, stand_ins=True))
        counted = self.caught.counted(codes, now, failed=failed)
        return counted or self.caught.stalled(self._tracker.running, survey.table, written_at, now)

    def may_be_expected(
        self, rank: Rank, failure: WorkerExit, peers: Mapping[str, Heartbeat], now: float
    ) -> bool:
        """Whether this may be a step such as `srun python check.py || true`.

        It counts if the script fails, or if ranks outlive it: they would wait for it at the rendezvous.
        """
        if self._batch is None or rank.trains or rank.has_launcher:
            return False
        if self._doubt is None:
            self._doubt = _EarlyFailure(exit=failure, at=now, witnesses=self._running(peers))
            self._doubted = failure
        return True

    def observe_launchers(self, survey: Survey, peers: Mapping[str, Heartbeat], now: float) -> None:
        """A step goes on after a task has failed, while the other launchers wait for it without any rank."""
        if self._batch is not None and self._spans_nodes:
            self._launched |= any(rank.has_launcher for rank in self._tracker.running)
            ranks = bool(self._running(peers))
            launcher = not (ranks or self._launched) and launcher_in_step(survey.programs)
            self._batch.observed(now, launcher=launcher, ranks=ranks)

    def judge(
        self, commands: Sequence[Worker], peers: Mapping[str, Heartbeat], training: TrainingStatus, now: float
    ) -> Judgement:
        """Called each turn until it returns a code."""
        if (doubt := self._doubt) is not None:
            if not doubt.witnesses & self._running(peers):
                self._doubt = None
            elif now - doubt.at > _OUTLIVED_S:
                return Judgement(code=ExitCode.FAILED, record=doubt.exit)
        if any(rank.trains for rank in self._tracker.running):
            self._doubted = None
        self._trained |= any(rank.trains for rank in (*self._tracker.running, *self._tracker.past.values()))
        return self._judge_command(commands, peers, training, now)

    def _judge_command(
        self, commands: Sequence[Worker], peers: Mapping[str, Heartbeat], training: TrainingStatus, now: float
    ) -> Judgement:
        ended = bool(commands) and all(worker.exit is not None for worker in commands)
        failure = self._failure(commands, now, ended=ended) or self._lost_launcher(now)
        if failure is None and ended and not self._trained:
            dropped = (self.parents.dropped_code(one, training) for one in commands)
            failure = next((self.record(code, now) for code in dropped if code), None)
        if failure is None and not ended:
            return Judgement()
        self._suspected_at = now if self._suspected_at is None else self._suspected_at
        waited = now - self._suspected_at
        if any(code not in {*WELL, UNSAVED} for code in peer_codes(peers, stand_ins=False)):
            return Judgement(code=ExitCode.FAILED)
        if (
            self._spans_nodes
            and waited < _PEERS_S
            and any(node != self._node for node, _ in self._running(peers))
        ):
            return Judgement()
        if failure is None:
            return Judgement(code=max(worker.exit.code for worker in commands if worker.exit))
        if failure.stand_in and self._transcript.blame and not ended and waited < _SUMMARY_S:
            return Judgement()
        return Judgement(code=failure.code, record=failure)

    def _running(self, peers: Mapping[str, Heartbeat]) -> frozenset[tuple[str, int]]:
        there = (
            (node, worker.pid)
            for node, beat in peers.items()
            for worker in beat.workers
            if not worker.stand_in and worker.exit_code is None
        )
        return frozenset([*there, *((self._node, rank.process.pid) for rank in self._tracker.running)])

    def _failure(self, commands: Sequence[Worker], now: float, *, ended: bool) -> WorkerExit | None:
        """The most exact account of a failure, if there is one. Code 75 means that unseen ranks have saved."""
        own = next((one.exit for one in commands if one.exit and one.exit.code not in WELL), None)
        step = self._batch.failure(ended=ended and own is None) if self._batch else None
        # A program that has started no launcher may only have printed such a report.
        blame = self._transcript.blame if own or step or self._newest is not None else None
        if blame is not None and (blame.code != ExitCode.SAVED or ended):
            return self._blamed(blame, step.node if step else "", now)
        if self._doubted is not None and (own or step):
            return self._doubted
        if step is not None and (step.code != ExitCode.SAVED or ended):
            found = self.record(step.code, now)
            return replace(found, node=step.node or self._node, last_lines=found.last_lines or (step.text,))
        killed = [
            self._transcript.codes[one.last_inner]
            for one in commands
            if one.last_inner in self._transcript.codes and (ended or not self._seen.get(one.last_inner))
        ]
        if killed:
            return self.record(killed[0], now)
        if own is None:
            return self._hidden_exception(now) if ended and not self._trained else None
        return replace(own, rank=self._index, stand_in=True, last_lines=self._transcript.lines_of(None))

    def _lost_launcher(self, now: float) -> WorkerExit | None:
        """Its ranks keep srun's output open, so that its exit is not reported, and they have lost their store."""
        training = (rank for rank in self._tracker.running if not (rank.record and rank.record.finished))
        launcher = dead_launcher(rank for rank in training if not any(one.alive for one in rank.parents))
        self._orphaned_at = (self._orphaned_at or now) if launcher else None
        if launcher is None or now - (self._orphaned_at or now) < _SUMMARY_S:  # its exit code may yet arrive
            return None
        found = self.record(ExitCode.FAILED, now)
        return replace(
            found, exception_type=LAUNCHER_DIED, exception_text=f"{launcher.name} (pid {launcher.pid})"
        )

    def _hidden_exception(self, now: float) -> WorkerExit | None:
        """As in `python train.py; echo done`, where the program failed before it was known to be a rank."""
        try:
            age = time.time() - self._uncaught.stat().st_mtime
            name, kind, text = self._uncaught.read_text(encoding="utf-8", errors="replace").split("\n", 2)
        except (FileNotFoundError, ValueError):
            return None
        found = replace(self.record(ExitCode.FAILED, now), exception_type=kind, exception_text=text)
        handled = has_fallback(self.parents.script, [name], any_handler=True)
        return found if age < _CLOSING_S and not handled else None

    def _blamed(self, blame: Blame, node: str, now: float) -> WorkerExit:
        """The rank that the launcher names. deepspeed names none: then it is the first that went without a word."""
        past = self._tracker.past
        latest = max((rank.seen_at for rank in past.values()), default=0.0)
        silent = [rank for rank in past.values() if rank.record is None and (rank.gone_at or 0.0) >= latest]
        rank = (
            min(silent, key=lambda one: one.gone_at or 0.0, default=None)
            if blame.pid is None
            else past.get(blame.pid)
        )
        if rank is not None and (blame.pid is not None or not self._spans_nodes):
            return rank.worker.ended(code=blame.code, ordered=False, node=self._node, now=rank.gone_at or now)
        found = replace(self.record(blame.code, now), node=node or self._node)
        if blame.rank is None or (self._spans_nodes and not node):
            return found
        return replace(
            found, rank=blame.rank, stand_in=False, last_lines=self._transcript.lines_of(blame.rank)
        )
