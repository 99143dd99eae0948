"""When this rank is willing to take a snapshot, from what one costs and how often the run fails. Pure.

A snapshot every T seconds costs C / T of the time, and a fault every M seconds loses T / (2 M) of it. The sum is least
at T = sqrt(2 C M) (J. W. Young, CACM 17, 1974). M is estimated from the run itself, so the interval widens for as long
as nothing fails. While M is small, a fixed share of the time bounds the cost.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

SHARE = 0.01  # of the training time
_SAMPLES = 5
_DEVIATION = 1.5  # a standard deviation, in median absolute deviations


def snapshot_interval(cost_s: float, step_s: float, trained_s: float, faults: float, rest_s: float) -> int:
    """Steps of `step_s` from a snapshot or a save to the next snapshot, which is `rest_s` away at least."""
    seconds = max(cost_s / SHARE, math.sqrt(2 * cost_s * trained_s / (faults + 1)), rest_s)
    return max(1, math.ceil(seconds / max(step_s, 1e-3)))


@dataclass
class Cost:
    """Of one snapshot, from the preparation of its buffers until it is replicated. All times are in seconds.

    Work beside the training slows its steps, by an amount that only their times show. Those vary for other reasons too,
    so the amount is kept between `least_s` and `most_s`, which follow from the time that this work has used.
    """

    stall_s: float = 0.0  # between steps
    waited_s: float = 0.0  # within steps
    least_s: float = 0.0
    most_s: float = 0.0
    steps: list[float] = field(default_factory=list)  # those beside it
    prepared: bool = False  # new buffers, which later snapshots use again
    early: bool = False  # among the first steps of a start, which are slow anyway

    def whole_s(self, calm: Sequence[float]) -> float:
        """`calm`: the times of steps without a snapshot, before and after."""
        slowed_s = 0.0 if self.early else self.most_s
        if calm:
            usual_s, count = statistics.median(calm), len(self.steps)
            noise_s = _DEVIATION * statistics.median(abs(it - usual_s) for it in calm) * math.sqrt(count)
            slowed_s = min(slowed_s, sum(self.steps) - count * usual_s - noise_s - self.waited_s)
        return self.stall_s + self.waited_s + max(self.least_s, slowed_s)


class Pace:
    """Decides when a snapshot is due, from the steps since the last snapshot or save.

    `fixed`: the interval in steps, 0 to adapt it. `trained_s` and `faults`: of the run's earlier starts.
    `ahead`: it is asked before `stepped` has counted the step.
    """

    def __init__(self, fixed: int, trained_s: float = 0.0, faults: int = 0, *, ahead: bool = False) -> None:
        self.fixed, self._trained_s, self._faults, self._ahead = fixed, trained_s, faults, ahead
        self.running: Cost | None = None  # of the snapshot that is under way
        self._last: Cost | None = None  # of the one before
        self._ending: Cost | None = None  # the same, until the step in which it has ended is counted
        self._around: deque[float] = deque()  # the calm steps before and after it
        self._calm: deque[float] = deque(maxlen=_SAMPLES)
        self._costs: deque[float] = deque(maxlen=_SAMPLES - 1)  # of earlier ones
        self._rests: deque[float] = deque(maxlen=_SAMPLES)
        self._steps: deque[float] = deque(maxlen=_SAMPLES)
        self._since = self._saves = self._awaited = 0
        self._hurried = False
        self.demanded = False  # one is due after this step, and training waits for it

    @property
    def cost_s(self) -> float:
        """0 until it is known. The preparation of buffers counts for the one interval that follows it."""
        if self._last is None:
            return 0.0
        last_s = self._last.whole_s(self._around)
        return last_s if self._last.prepared else _typical([*self._costs, last_s])

    @property
    def step_s(self) -> float:
        return _typical(self._steps)

    @property
    def interval(self) -> int:
        record = (self._trained_s, self._faults)
        return self.fixed or snapshot_interval(self.cost_s, self.step_s, *record, _typical(self._rests))

    @property
    def remaining(self) -> int:
        """Steps after this one until a snapshot is due."""
        return 0 if self.demanded or self._hurried else max(0, self.interval - self._since - self._ahead)

    @property
    def due(self) -> bool:
        """Whether one is due after this step."""
        return not self.remaining

    @property
    def spare_s(self) -> float:
        """How long training may wait for the previous snapshot's replication, within the same share."""
        return max(0.0, SHARE * (self._since + self._ahead) * self.step_s - self.cost_s)

    @property
    def needless(self) -> bool:
        """Whether a whole interval between two saves has passed without a snapshot."""
        return self._saves > 1

    def stepped(self, seconds: float) -> None:
        """`seconds`: 0 if unknown."""
        self._since, self._trained_s = self._since + 1, self._trained_s + seconds
        beside, self._ending = self.running or self._ending, None
        if not seconds:
            return
        self._steps.append(seconds)
        if beside is not None:
            beside.steps.append(seconds)
            return
        self._calm.append(seconds)
        if self._awaited:
            self._awaited -= 1
            self._around.append(seconds)

    def passed(self, seconds: float) -> None:
        """Work between two steps, such as an evaluation, which a restart would repeat too."""
        self._trained_s += seconds
        self._since += self.fixed == 1 if self.fixed else int(seconds / max(self.step_s, 1e-3))

    def saved(self, steps_ago: int) -> None:
        """The training can continue from a new checkpoint as well as from a snapshot."""
        if not self.fixed and steps_ago <= self._since:
            self._since, self._saves, self._hurried = steps_ago, self._saves + 1, False

    def hurry(self) -> None:
        """Make one due now."""
        self._hurried = True

    def begin(self) -> Cost:
        """One is taken, or its buffers are prepared. The caller adds to its cost."""
        self._since, self._saves, self._hurried = 0, 0, False
        self.running = self.running or Cost(early=len(self._steps) < _SAMPLES)
        return self.running

    def end(self, rest_s: float) -> None:
        """It is complete and replicated. `rest_s`: the distance that the server's caps ask for."""
        if self._last is not None and not self._last.prepared:
            self._costs.append(self._last.whole_s(self._around))
        self._last, self.running, self._awaited = self.running, None, _SAMPLES
        self._around, self._ending = deque(self._calm), self._last if self._ahead else None
        self._rests.append(rest_s)


def _typical(samples: Sequence[float]) -> float:
    return statistics.median_low(samples) if samples else 0.0
