"""When this rank is willing to take a snapshot, from what its snapshots cost. Pure."""

from __future__ import annotations

import math
import statistics
from collections import deque

SHARE = 0.01  # of the training time
FREE_S = 0.02  # a snapshot that costs less is taken at every step
_SAMPLES = 5


def snapshot_interval(cost_s: float, step_s: float) -> int:
    """Steps between two snapshots that block training for `cost_s` each, where a step takes `step_s`."""
    if cost_s < FREE_S:
        return 1
    return max(1, math.ceil(cost_s / (SHARE * max(step_s, 1e-3))))


class Pace:
    """Counts steps and their time since the last snapshot. `fixed`: the interval in steps, 0 to adapt it."""

    def __init__(self, fixed: int) -> None:
        self._fixed = fixed
        self._costs: deque[float] = deque(maxlen=_SAMPLES)
        self._steps: deque[float] = deque(maxlen=_SAMPLES)
        self._since = 0

    @property
    def cost_s(self) -> float:
        """How long a snapshot blocks training; 0 until that is known.

        One that was cheap proves that the others were disturbed by something else.
        """
        least = min(self._costs, default=0.0)
        return least if least < FREE_S else statistics.median(self._costs)

    @property
    def interval(self) -> int:
        step_s = statistics.median(self._steps) if self._steps else 0.0
        return self._fixed or snapshot_interval(self.cost_s, step_s)

    @property
    def due(self) -> bool:
        """Whether one is due after the step that is running."""
        return self._since + 1 >= self.interval

    @property
    def spare_s(self) -> float:
        """How long training may wait for the previous snapshot's replication, within the same budget."""
        trained_s = (self._since + 1) * statistics.median(self._steps) if self._steps else 0.0
        return max(0.0, max(FREE_S, SHARE * trained_s) - self.cost_s)

    def stepped(self, seconds: float) -> None:
        self._steps.append(seconds)
        self._since += 1

    def taken(self) -> None:
        self._since = 0

    def measured(self, cost_s: float) -> None:
        self._costs.append(cost_s)
