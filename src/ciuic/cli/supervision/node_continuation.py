"""A node's part in the run from one start of its command to the next.

SIGTERM to any node pauses the run, so that all save. The other nodes stay, and the replacement resumes it.
"""

import time
from collections.abc import Callable

from ciuic.agent.decide import TERMINATED
from ciuic.cli.launch.follow import Followed
from ciuic.cli.supervision.continuation import Continuation
from ciuic.formats.journal.events import RequestDone
from ciuic.formats.protocol.requests import RequestKind, read_requests
from ciuic.messages import Message, code_of
from ciuic.slurm.scheduler.platform import current, missing
from ciuic.states import ExitCode
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.policy.commands.sigterm import AUTOMATIC, lost_allocation
from ciuic.supervisor.core.policy.guards import ended
from ciuic.supervisor.service.foreground import ForegroundSupervisor
from ciuic.supervisor.service.node.election import START_S, Election
from ciuic.supervisor.service.node.membership import Membership
from ciuic.system import nfs
from ciuic.system.errors import plainly
from ciuic.system.mounts import mount_of, on_local_disk

_LIST_S = 5.0
_FINISHED_S = 30.0
# For how long a first node waits for a second, where its folder is probably or almost certainly not shared.
_LOCAL_DISK_S, _PRIVATE_S = 90.0, 45.0


class NodeContinuation(Continuation):
    """The `Continuation` of one node's command. `exit_code` is set when it must leave a run that has not ended."""

    def __init__(
        self, followed: Followed, rank: int, supervisor: ForegroundSupervisor, say: Callable[[str], None]
    ) -> None:
        super().__init__(followed, say)
        self.exit_code: int | None = None
        self.member = Membership(self._run, self._config, rank, followed.command, say)
        self._supervisor, self._election = supervisor, Election(self._run)
        self._began_at = self._listed_at = self._active_at = self._working_at = time.monotonic()

    def _answered(self, answer: RequestDone) -> None:
        """A refusal to the replacement is one to the nodes that wait for it."""
        super()._answered(answer)
        self._refused |= self.pending and code_of(answer.outcome) == "resume.refused"

    def poll(self) -> None:
        try:
            requests = {item.kind for item in read_requests(self._run)}
            super().poll()
            self._supervise(needed=bool(requests) or not ended(self.history))
            stopping = (
                not requests.isdisjoint({RequestKind.PAUSE, RequestKind.CANCEL}) or self.history.state.final
            )
            if self.member.pid or not self.stopped:
                self.member.poll(self.history.newest, may_join=not (stopping or self._pause))
            self._report_missing_nodes()
        except OSError as error:  # this command's exit would end the node
            self._say(plainly(error))
        if self.member.replaced:
            self._say(Message("platform.replaced", node=self.member.name))
            self.exit_code = TERMINATED

    def leave_if_finished(self, observation: Observation) -> None:
        """For node 0. Where the others only serve it, as Ray's workers do, a platform ends the job on its exit."""
        own = [beat.done_code for seen, beat in observation.agents if seen.node == self.member.name]
        alive = [worker for _, worker in observation.workers if worker.exit_code is None]
        training = training_of(observation)
        short = training is not None and not training.finished and bool(training.total or training.abandoned)
        others_serve = bool(alive) and all(worker.stand_in for worker in alive)
        attempt = self.history.newest
        disturbed = (
            self._pauses
            or self.history.state.final
            or (attempt and attempt.newest and attempt.newest.failure)
        )
        if own != [ExitCode.FINISHED] or not others_serve or short or disturbed:
            self._working_at = time.monotonic()
        elif time.monotonic() - self._working_at > _FINISHED_S:
            self._say(Message("platform.first_node_finished"))
            self.exit_code = ExitCode.FINISHED

    def _supervise(self, *, needed: bool) -> None:
        """The node that creates the run writes its first attempt into the journal, perhaps under a lock of its own."""
        first = self.history.attempt(1)
        created = (first and first.submitted_at is not None) or time.monotonic() - self._began_at > START_S
        if (
            self._own
            and needed
            and created
            and not self.stopped
            and self._election.won(self.member.lost_host)
        ):
            self._say(self._supervisor.restart())

    def _save(self) -> None:
        """A command that stands by has nothing to save."""
        joined = self.history.attempt(self.member.attempt)
        self.stopped |= joined is None or joined.ended is not None
        if not (
            self.stopped
            or self._pause
            or self._pauses
            or self.history.state.final
            or self.member.superseded()
        ):
            self._ask_to_save()
        self.pending = not self.stopped

    def _continue(self, *, waiting: bool) -> None:
        history, now = self.history, time.monotonic()
        continues = self.by_sigterm
        if not (continues and ended(history)):
            self._active_at = now
        elif self.member.attempt != history.at[0] or not self._earlier.isdisjoint(self._pauses):
            if not (waiting or self._resume):
                self._resume = self._send(RequestKind.RESUME, {AUTOMATIC: True})
        elif (
            lost_allocation(history, self._pauses) or now - self._active_at > self._config.supervisor.orphan_s
        ):
            continues = False
        else:
            self._say(
                Message(
                    "platform.paused_by_peer",
                    attempt=history.at[0],
                    reason=history.reason,
                    seconds=self._config.supervisor.orphan_s,
                )
            )
        self.pending = continues or bool(self._resume) or (waiting and history.state.final and self._own)

    def _report_missing_nodes(self) -> None:
        """Only other nodes can prove that the folder is shared."""
        now, attempts = time.monotonic(), self.history.attempts
        started = [
            item.number for item in attempts if any(one.went_at is not None for one in item.generations)
        ]
        if not self.member.pid or self.member.attempt in started or now - self._listed_at < _LIST_S:
            return
        self._listed_at, names = now, current(nfs.names(self._run.attempt(self.member.attempt).alive))
        self._say(missing(names, self._config.job.nodes))
        if started or any(
            len(current(nfs.names(self._run.attempt(item.number).alive))) > 1 for item in attempts
        ):
            return
        root, monitor = self._run.path.parent, self._config.monitor
        kind, local, limit_s = mount_of(root).kind, on_local_disk(root), monitor.start_s
        if local and monitor.is_default("start_s"):
            limit_s = _PRIVATE_S if kind in {"overlay", "tmpfs"} else _LOCAL_DISK_S
        self._say(Message("platform.must_be_shared", path=root, kind=kind, seconds=limit_s))
        if now - self._began_at > limit_s:
            self._say(Message("platform.not_shared", path=root, kind=kind, seconds=limit_s))
            self.exit_code = ExitCode.CONFIG if local else ExitCode.FAILED
