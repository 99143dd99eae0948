"""Forecasts when the node's memory will run out. `thinned` and `growth` are pure."""

from bisect import bisect_left
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from ciuic.agent.containment import contained
from ciuic.agent.heartbeat import Report, Reporter
from ciuic.agent.snapshots.sizing import Source, enforced_limits
from ciuic.config import RunConfig
from ciuic.formats.protocol.memory import MEMORY, Forecast, MemoryReport
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.formats.snapshots.report import snapshot_report

_SAMPLE_S, _MOST_SAMPLES = 0.9, 400
_PARTS, _SHORTEST_S, _SHRINK = 6, 12.0, 0.8  # of a window
_LEAD_S, _WRITE_RATE = 12.0, 100e6  # for the command and a new snapshot; bytes a second on a slow disk


class Sample(NamedTuple):
    """Bytes over the limit, so negative. `low`: when a step had ended; `high`: the peak since the sample before."""

    at: float
    low: float
    high: float


def thinned(samples: list[Sample]) -> list[Sample]:
    """Merges the two that are closest for their age, so that a bounded list covers seconds as well as weeks."""
    if len(samples) <= _MOST_SAMPLES:
        return samples
    times = [item.at for item in samples]
    at = min(range(len(times) - 2), key=lambda n: (times[n + 2] - times[n]) / (times[-1] - times[n]))
    one, other = samples[at : at + 2]
    merged = Sample(one.at, min(one.low, other.low), max(one.high, other.high))
    return [*samples[:at], merged, *samples[at + 2 :]]


def growth(samples: list[Sample]) -> tuple[float, float] | None:
    """The bytes a second and the seconds of the shortest window with a steady growth that threatens the limit.

    Steady: the minimum rises evenly from part to part, beyond every peak before the window. It threatens the limit
    once it has taken as much as is left, so that no forecast reaches further ahead than its evidence reaches back.
    """
    found, span, times = None, samples[-1].at - samples[0].at, [item.at for item in samples]
    while span >= _SHORTEST_S:
        edges = [bisect_left(times, times[-1] - span * (1.000001 - n / _PARTS)) for n in range(_PARTS)]
        parts = [samples[start:end] for start, end in pairwise([*edges, len(samples)])]
        if all(parts):
            floors = [min(part, key=lambda item: item.low) for part in parts]
            rate = median((b.low - a.low) / (b.at - a.at) for a, b in pairwise(floors))
            least = rate * span / _PARTS / 3
            even = all(b.low - a.low > least > 0 for a, b in pairwise([*floors, samples[-1]]))
            threatens = even and rate * span >= -max(item.high for item in parts[-1])
            if threatens and all(item.high < floors[-1].low for item in samples[: edges[0]]):
                found = (rate, span)
        span *= _SHRINK
    return found


class MemoryTrend:
    """Forecasts memory use, without snapshots. Samples only after a step, not in start-up, saves or evaluations."""

    def __init__(self, config: RunConfig, heartbeat: Reporter, now: float) -> None:
        self._run, self._heartbeat = config.run, heartbeat
        self._job_ends_at = now + 60 * config.job.time_limit_min
        self._begin(0)

    def _begin(self, generation: int) -> None:
        self._generation, self._step, self._writes = generation, 0, 0
        self._samples: list[Sample] = []
        self._high = self._written = float("-inf")
        self._origin = (0.0, 1.0)  # a time, and the share of the training that was done then
        self._rate = self._span = self._holds_until = self._clock = 0.0
        self._sampled_at, self._gap_s = float("-inf"), float("inf")

    @contained("memory forecast")
    def observe(self, report: Report, generation: int, now: float) -> None:
        if generation != self._generation:
            self._begin(generation)
        training = report.training or TrainingStatus()
        step = max([0, training.step, *(item.step for item in report.workers)]) or training.counted
        if not step or not (limit := min(enforced_limits(), key=lambda item: item.left, default=None)):
            return
        snapshots = snapshot_report(self._heartbeat.beat)
        held = snapshots.held_bytes if snapshots else 0
        self._high = max(self._high, level := -limit.left - held)
        if step == self._step or now - self._sampled_at < _SAMPLE_S:
            return
        if self._samples:  # this clock leaves out most of a pause, such as an evaluation
            self._gap_s = min(now - self._sampled_at, 2 * self._gap_s)
            self._clock += self._gap_s
        self._samples = thinned([*self._samples, Sample(self._clock, level, self._high)])
        self._step, self._high, self._sampled_at = step, float("-inf"), now
        if found := growth(self._samples):
            self._rate, self._span = found
            self._holds_until = self._clock + max(_SHORTEST_S, self._span / 4)
        facts = MemoryReport(generation=generation, ends_s=self._ends_s(report, now), writes=self._writes)
        if self._clock < self._holds_until:  # growth in blocks is not found at every step
            peak = max(item.high for item in self._samples if item.at >= self._clock - self._span / _PARTS)
            left, used = max(0.0, -peak - held), limit.total - limit.left
            # Snapshots are given up before the limit. Without one, a save is taken to be an eighth of what is used.
            due = self._rate * (_LEAD_S + 2 * self._gap_s + (held or used / 4) / 2 / _WRITE_RATE)
            if left - limit.margin(held) / 2 <= due and peak > self._written + due:
                self._written, self._writes = peak, self._writes + 1
                facts["writes"] = self._writes
            machine, left_s = limit.source is Source.MACHINE, round(left / self._rate)
            facts["forecast"] = Forecast(
                used=used, limit=limit.total, machine=machine, rate=round(self._rate), left_s=left_s
            )
        self._heartbeat.health(MEMORY, facts, urgent=False)

    def _ends_s(self, report: Report, now: float) -> int:
        total = (report.training.total if report.training else 0) or self._run.steps
        tokens = max((item.tokens for item in report.workers), default=0)
        done = self._step / total if total else tokens / self._run.tokens if self._run.tokens else 0.0
        if done <= self._origin[1]:  # also in a script's next training
            self._origin = (now, done)
        since, before = self._origin
        training_s = (1 - done) * (now - since) / (done - before) if done > before else -1
        return round(min((s for s in (training_s, self._job_ends_at - now) if s >= 0), default=1e9))
