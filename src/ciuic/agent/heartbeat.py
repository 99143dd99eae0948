"""Writes this node's heartbeat: periodically and after each change, with a rate limit."""

import contextlib
import os
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from ciuic.formats.protocol.gpu_health import GpuFault
from ciuic.formats.protocol.heartbeat import Heartbeat, HeartbeatFile, WorkerHeartbeat
from ciuic.formats.protocol.non_finite import NonFinite
from ciuic.formats.protocol.times import TIMES, Milestones
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import Message
from ciuic.messages.compose import clip
from ciuic.states import AgentPhase

_LEAST_S = 0.05
_KEPT_NOTES = 8
_KEPT_ORDERS = 16
_LEASE_S = (
    180.0  # twice the default lease: an NFS 4 server revokes a delegation some time after it has expired
)


@dataclass(frozen=True, kw_only=True)
class Report:
    """The program's part of a heartbeat."""

    workers: tuple[WorkerHeartbeat, ...] = ()
    launched: bool = False
    world_size: int = 0
    output_idle_s: float | None = None
    non_finite: NonFinite | None = None
    capabilities: tuple[str, ...] = ()
    parked: tuple[int, ...] = ()
    training: TrainingStatus | None = None


@dataclass(kw_only=True)
class Reporter:
    """Builds and writes the heartbeat. Every write raises its sequence number. `changed` requests one at once."""

    path: Path
    period_s: float
    beat: Heartbeat
    changed: bool = True
    _written_at: float = float("-inf")
    _file: HeartbeatFile | None = None
    _refused: int = 0
    _milestones: Milestones = field(default_factory=Milestones)
    _notes: list[str] = field(default_factory=list)
    _last: Heartbeat | None = None  # in the file
    _writing: threading.Lock = field(default_factory=threading.Lock)

    def update(self, beat: Heartbeat) -> None:
        """Take a modified copy of `self.beat`. If it differs, a heartbeat is due at once."""
        self.changed = self.changed or beat != self.beat
        self.beat = beat

    def note(self, text: str) -> None:
        """Something that hides nowhere else; the newest few are kept."""
        self._notes = [*self._notes, clip(text, 300)][-_KEPT_NOTES:]
        self.update(replace(self.beat, notes=tuple(self._notes)))

    def health(self, name: str, facts: Mapping[str, object], *, urgent: bool = True) -> None:
        """The newest figures of one part of the node. Unless `urgent`, they wait for the next heartbeat."""
        beat = replace(self.beat, health={**self.beat.health, name: dict(facts)})
        if urgent:
            self.update(beat)
        self.beat = beat

    def gpu_faults(self, faults: tuple[GpuFault, ...]) -> None:
        """The faults so far. A new one asks for a heartbeat at once; a greater age does not."""
        self.changed = self.changed or len(faults) != len(self.beat.gpu_faults)
        if faults:
            self.beat = replace(self.beat, gpu_faults=faults)

    def orders_done(self, ids: Iterable[str]) -> None:
        done = tuple(dict.fromkeys([*self.beat.orders_done, *ids]))[-_KEPT_ORDERS:]
        self.update(replace(self.beat, orders_done=done))

    def wait_s(self, now: float) -> float:
        """Seconds until the next heartbeat is due."""
        return self._written_at + (_LEAST_S if self.changed else self.period_s) - now

    def write(self, report: Report, usual: Mapping[str, float], now: float) -> None:
        """Write the heartbeat, due or not. A failed write must not end the training: it is tried again."""
        workers = report.workers
        self.beat = replace(
            self.beat,
            launched=report.launched,
            world_size=report.world_size,
            output_idle_s=report.output_idle_s,
            non_finite=report.non_finite,
            capabilities=report.capabilities,
            parked=report.parked,
            training=report.training,
        )
        if self._milestones.generation != self.beat.generation:
            self._milestones = Milestones(generation=self.beat.generation)
        health = {name: facts for name, facts in self.beat.health.items() if name != TIMES}
        if workers or self._milestones.reached:
            health[TIMES] = self._milestones.report(workers, now, time.time() - (time.monotonic() - now))
        self.changed = False
        try:
            with self._writing:
                sequence = max(self.beat.sequence, self._last.sequence if self._last else 0) + 1
                self._last = self.beat = replace(
                    self.beat, sequence=sequence, workers=workers, usual=usual, health=health
                )
                self._written_at = now
                if self._file is None:
                    self._file = HeartbeatFile(self.path)
                self._file.write(self.beat)
        except OSError as error:
            self._refused += 1
            self._notes = [*self._notes, Message("agent.heartbeat_failed", count=self._refused, error=error)][
                -_KEPT_NOTES:
            ]
            self.beat = replace(self.beat, notes=tuple(self._notes))

    def repeat_while_blocked(self) -> None:
        """Repeat the last heartbeat while the agent's loop is blocked, for a limited time. Runs in a daemon thread.

        On NFS 4, a node that has lost power may hold a directory's delegation, which no program can decline. Whoever
        changes that directory waits until the lease has expired, and must not be taken for lost meanwhile.
        """
        while True:
            time.sleep(self.period_s)
            with self._writing, contextlib.suppress(OSError):
                if (
                    self._file
                    and self._last
                    and 2 * self.period_s < time.monotonic() - self._written_at < _LEASE_S
                ):
                    self._last = replace(self._last, sequence=self._last.sequence + 1)
                    self._file.write(self._last)


def first_beat(node: str, attempt: int, generation: int, host: str) -> Heartbeat:
    return Heartbeat(
        node=node,
        attempt=attempt,
        generation=generation,
        sequence=0,
        phase=AgentPhase.STARTING,
        pid=os.getpid(),
        host=host,
    )
