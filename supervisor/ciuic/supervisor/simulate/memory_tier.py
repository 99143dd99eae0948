"""The snapshots and the newest checkpoint of a simulated run, and the resume point that they give."""

from collections.abc import Collection
from dataclasses import dataclass

from ciuic.formats.checkpoints.interval import Failures, best_interval
from ciuic.formats.snapshots.records import Tier
from ciuic.supervisor.simulate.ledger import Segment, segment
from ciuic.supervisor.simulate.memory_costs import MemoryCosts
from ciuic.supervisor.simulate.scenario import HOUR_S, Scenario


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """The state after `work_s` of training. Each node of `ring` holds its part; if replicated, so does the next."""

    work_s: float
    ring: tuple[str, ...]
    replicated: bool

    def complete_on(self, nodes: Collection[str]) -> bool:
        lost = set(self.ring).difference(nodes)
        if not self.replicated:
            return not lost
        return not any(self.ring[self.ring.index(node) - 1] in lost for node in lost)


class MemoryTier:
    """The snapshots and the newest checkpoint of a simulated run. It never resumes from before the checkpoint.

    `disk_s`: the work in that checkpoint. `rollbacks`: the resumes that had to go back to one.
    """

    def __init__(self, scenario: Scenario, costs: MemoryCosts) -> None:
        self.costs, self._scenario, self._wanted = costs, scenario, scenario.config.checkpoint
        self.disk_s = 0.0
        self.rollbacks = 0
        self._held: list[Snapshot] = []  # newest first
        self._current = True  # no newer state than the checkpoint's was ever complete
        self._trained_s = self._cycles = 0.0
        self._period_s = costs.interval_steps * scenario.step_s
        self._pace = self._period_s / (self._period_s + costs.stall_s)

    @property
    def interval_s(self) -> float:
        """Mean seconds of training between two checkpoints, apart from the first of each generation."""
        return self._trained_s / self._cycles if self._cycles else self._intervals(0.0)[1]

    def train(self, length: float, work_s: float, members: tuple[str, ...]) -> Segment:
        """A stretch of training that begins with `work_s` done. What it calls durable is on disk."""
        scenario, costs = self._scenario, self.costs
        first_s, every_s = self._intervals(length)
        first_s = min(
            every_s, max(scenario.step_s, first_s - (work_s - self.disk_s))
        )  # snapshots keep the timer
        head_s = (every_s - first_s) / self._pace  # as if the first interval had begun this much earlier
        disk = segment(
            head_s + length, every_s / self._pace, scenario.checkpoint_cost, scenario.checkpoint_lag
        )
        running_s = length - disk.stall_s
        needless = self._period_s > every_s and not self._wanted.memory_interval_steps
        period_s = length + 1 if needless else self._period_s
        own = segment(running_s, period_s, costs.stall_s, costs.held_s)
        sealed = segment(running_s, period_s, costs.stall_s, costs.sealed_s)
        if sealed.durable_s:
            self._held = [
                Snapshot(work_s=work_s + sealed.durable_s, ring=members, replicated=costs.replicated)
            ]
        if own.durable_s > sealed.durable_s:
            self._held.insert(0, Snapshot(work_s=work_s + own.durable_s, ring=members, replicated=False))
        done_s = own.durable_s + own.open_s
        durable_s = min(done_s, max(0.0, disk.durable_s - head_s) * self._pace)
        if durable_s:
            self.disk_s = work_s + durable_s
        self._current = False
        self._trained_s += length
        self._cycles += length / every_s
        return Segment(
            durable_s=durable_s, open_s=done_s - durable_s, stall_s=disk.stall_s, snapshot_s=own.stall_s
        )

    def newest(self, nodes: Collection[str]) -> Snapshot | None:
        """The newest snapshot that these nodes hold completely, unless the checkpoint is newer."""
        usable = (item for item in self._held if item.work_s >= self.disk_s and item.complete_on(nodes))
        return next(usable, None)

    def unsaved(self, nodes: Collection[str]) -> Snapshot | None:
        """What a flush by these nodes would write."""
        found = self.newest(nodes)
        return found if found and found.work_s > self.disk_s else None

    def saved(self, work_s: float) -> None:
        """The workers have saved before they stop, or the agents have flushed a snapshot."""
        self.disk_s, self._current = work_s, True

    def discard(self) -> None:
        """The job has ended, or its snapshots must not be used."""
        self._held = []

    def resume(self, members: tuple[str, ...]) -> tuple[Tier, float]:
        """Where a generation on these nodes resumes from, and the work that it finds there."""
        found = self.newest(members)
        if found is None:
            self.discard()
            self.rollbacks += not self._current
            return Tier.DISK, self.disk_s
        self._held = [item for item in self._held if item.work_s <= found.work_s]
        return Tier.MEMORY if found.ring == members else Tier.PEER, found.work_s

    def _intervals(self, length: float) -> tuple[float, float]:
        """Seconds of training until a generation's first checkpoint, and between the others, as the trainer has them."""
        scenario, wanted = self._scenario, self._wanted
        if not isinstance(scenario.interval, str):
            return scenario.interval, scenario.interval
        if scenario.interval == "config" and (wanted.interval_steps or wanted.interval_minutes):
            every_s = scenario.as_configured(wanted)
            return every_s, every_s
        known = Failures(count=self.rollbacks, trained_s=self._trained_s + length / 2)
        best_s = best_interval(known.mtbf_s(wanted.mtbf_hours * HOUR_S), scenario.checkpoint_cost)
        least_s = wanted.auto_least_minutes * 60
        return least_s, min(wanted.auto_most_minutes * 60, max(least_s, best_s))
