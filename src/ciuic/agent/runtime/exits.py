"""Writes the exit record from which the supervisor learns how this node's workers have ended."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from ciuic.agent.decide import done_code
from ciuic.agent.runtime.reporting import NodeReporter
from ciuic.agent.runtime.services import NodeServices
from ciuic.agent.workers.workload import Workload
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.exits import WorkerExit, write_exits
from ciuic.messages import Message
from ciuic.states import ExitCode


@dataclass(kw_only=True)
class ExitRecorder:
    """Logs exits, starts the checks that may explain a crash, and then writes the record.

    The supervisor acts on the record, so a GPU fault must reach it first to count as the cause.
    """

    run: RunDir
    attempt: int
    node: str
    workload: Workload
    services: NodeServices
    reporter: NodeReporter
    save_requested: Callable[[], bool]
    _pending: int = 0  # the generation whose record is out of date
    _write_failed: bool = False

    def record(self, new: Sequence[WorkerExit], generation: int) -> None:
        """Call in every iteration: a write may wait for the GPU check, or for space on a full disk."""
        now = time.monotonic()
        for item in new:
            self.reporter.node_log.add(generation, None, item.summary)
            self.reporter.heartbeat.changed = True
            self._pending = generation
        if done_code(tuple(item.code for item in new if not item.ordered)) is None:
            self.services.evidence.crashed(generation, now)
            self.services.gpus.check(now)
        if self._pending and self.services.gpus.settled(now):
            self._write()

    def finish(self) -> None:
        """Try a pending write for the last time, before the workers are forgotten."""
        if self._pending:
            self._write()
        self._pending, self._write_failed = 0, False

    def _write(self) -> None:
        requested = self.save_requested()
        exits = tuple(
            replace(
                item.masked(self.reporter.mask), unrequested=item.code == ExitCode.SAVED and not requested
            )
            for item in self.workload.exits
        )
        try:
            write_exits(self.run, self.attempt, self._pending, self.node, exits)
        except OSError as error:
            if not self._write_failed:
                self.reporter.notify(Message("agent.exit_record_failed", error=error))
            self._write_failed = True
        else:
            self._pending, self._write_failed = 0, False
