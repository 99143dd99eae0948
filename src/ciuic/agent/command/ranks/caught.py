"""Holds back a rank's failure while a parent may catch it."""

import math
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.agent.command.ranks.parents import Parent
from ciuic.agent.command.ranks.tracker import Rank
from ciuic.agent.workers.activity import ActivityMeter
from ciuic.config.sections.monitor import Monitor
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.system.process_tree import Table, descendants, read_text
from ciuic_hook.shared.log import own_exit_path
from ciuic_hook.shared.training.trials import has_trained

_TOGETHER_S = 45.0  # torch gives the other ranks 30 s to end
_LATE_S = 1.0
_BLOCKED = ("futex", "pipe_read", "do_wait")  # kernel functions


class CaughtFailure:
    """This node's newest held failure: the exits of the ranks that failed together, the cause first."""

    def __init__(self, monitor: Monitor, directory: Path) -> None:
        self._own_exit = Path(own_exit_path(str(directory)))
        self.unrepaired = False  # the program has gone on without completing another training
        self._monitor = monitor
        self._exits: list[WorkerExit] = []
        self._rank: Rank | None = None
        self._parents: Sequence[Parent] = ()
        self._retried = False
        self._effort = ActivityMeter()
        self._free_at = 0.0  # when the parent last ran or slept, and did not wait for another process

    @property
    def open(self) -> bool:
        return bool(self._exits) and not self._retried

    def hold(self, found: WorkerExit, parents: Sequence[Parent], rank: Rank | None = None) -> bool:
        """False if the failure counts at once."""
        if not parents or self._own_exit.exists():
            return False
        together = self.open and found.ended_s - self._exits[0].ended_s < _TOGETHER_S
        if together and (found.code == -signal.SIGTERM or not self._follows(rank)):
            self._exits.append(replace(found, ordered=found.code in {-signal.SIGTERM, -signal.SIGKILL}))
        else:
            self._exits, self._parents, self._rank, self._retried = [found], parents, rank, False
            self._effort = ActivityMeter()
            self.unrepaired |= found.code != -signal.SIGTERM  # as a pool ends its workers
        return True

    def completed(self, rank: Rank) -> None:
        """This rank has exited with 0."""
        trained = _has_trained(rank) or not (self._rank and _has_trained(self._rank))
        if self._exits and self._follows(rank) and trained:
            self._retried, self.unrepaired = True, False

    def counted(self, codes: Mapping[int, int | None], now: float, *, failed: bool) -> list[WorkerExit]:
        """The exits, once no parent has caught the failure. `codes`: the commands'. `failed`: the run has."""
        for parent in self._parents if self._exits and not failed else ():
            process = parent.process
            if process is None or parent.alive or codes.get(process.pid, 0) is None:
                return []
            if parent.has_caught(self._exits[0].code, codes):
                self._exits = []
                return []
        exits, self._exits = self._exits if self.open else [], []
        # After other work, a command's failure is its own.
        late = exits and now - exits[-1].ended_s > _TOGETHER_S and (failed or any(codes.values()))
        return [] if late else exits

    def stalled(
        self, running: Sequence[Rank], table: Table, written_at: float, now: float
    ) -> list[WorkerExit]:
        """The exits, if the other ranks or the parent wait for the one that has failed."""
        first = self._exits[0] if self._exits else None
        if first is None or (self._retried and first.code > 0):  # a pool waits for ever for a killed worker
            return []
        waiting = (rank.worker.moved_at for rank in running if self._is_peer(rank))
        if now - max(first.ended_s, max(waiting, default=now)) > _TOGETHER_S:
            return self._exits
        process = next((parent.process for parent in self._parents if parent.alive), None)
        if process is None or first.code == -signal.SIGTERM:
            return []
        sleeps = any(
            "nanosleep" in read_text(item.pid, "wchan") for item in descendants(table, [process.pid])
        )
        if sleeps or self._retried or not any(name in read_text(process.pid, "wchan") for name in _BLOCKED):
            self._free_at = now
        idle_s = min(self._effort.poll(process.pid, 0, now).inactive_s or 0.0, now - written_at)
        blocked = min(idle_s, now - self._free_at) > self._monitor.hang_floor_s + self._monitor.grace_s
        return self._exits if blocked or idle_s > self._monitor.silence_s else []

    def _follows(self, rank: Rank | None) -> bool:
        """Whether it was started after the failure, which is noticed late: by any time if the agent was held up."""
        if rank and any(one.shell and one.pid == rank.process.pid for one in self._parents):
            return True  # a shell becomes its last command, which then has the shell's start time
        if rank is None or (self._rank and _order(rank) <= _order(self._rank)):
            return False
        failed_after = min(self._exits[0].ended_s - _LATE_S, self._rank.well_at if self._rank else math.inf)
        return time.monotonic() - rank.process.age_s > failed_after

    def _is_peer(self, rank: Rank) -> bool:
        own, other = self._rank and self._rank.record, rank.record
        return bool(
            own and other and own.parent == other.parent and other.world_size > 1
        ) and not self._follows(rank)


def _order(rank: Rank) -> tuple[float, int]:
    """Ranks that were found together belong to one launch, unless each trains alone."""
    return rank.seen_at, rank.process.started if rank.world_size == 1 else 0


def _has_trained(rank: Rank) -> bool:
    return rank.record is None or has_trained(rank.record) or rank.worker.position.step > 0
