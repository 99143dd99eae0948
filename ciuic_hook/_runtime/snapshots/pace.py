"""When this rank is willing to take a snapshot, from what its snapshots cost. Pure."""

from __future__ import annotations

import math
import statistics
from collections import deque

SHARE = 0.01  # of the training time
_SAMPLES = 5
_DEMANDED_SHARE, _CREDIT_S = 0.05, 10.0


def snapshot_interval(cost_s: float, step_s: float, rest_s: float = 0.0) -> int:
    """Steps of `step_s` between two snapshots that cost the training `cost_s` each, and are `rest_s` apart at least."""
    return max(1, math.ceil(max(cost_s / SHARE, rest_s) / max(step_s, 1e-3)))


class Pace:
    """Counts steps and their time since the last snapshot. `fixed`: the interval in steps, 0 to adapt it."""

    def __init__(self, fixed: int) -> None:
        self._fixed = fixed
        self._costs: deque[float] = deque(maxlen=_SAMPLES)
        self._shared: deque[float] = deque(maxlen=_SAMPLES)
        self._rests: deque[float] = deque(maxlen=_SAMPLES)
        self._steps: deque[float] = deque(maxlen=_SAMPLES)
        self._since = 0
        self.demanded = False  # one is due after this step, whatever the interval
        self._credit_s = _CREDIT_S

    @property
    def cost_s(self) -> float:
        """How long a snapshot blocks training; 0 until that is known."""
        return _typical(self._costs)

    @property
    def step_s(self) -> float:
        return _typical(self._steps)

    @property
    def interval(self) -> int:
        whole_s = self.cost_s + _typical(self._shared)
        return self._fixed or snapshot_interval(whole_s, self.step_s, _typical(self._rests))

    @property
    def remaining(self) -> int:
        """Steps after the running one until a snapshot is due."""
        return 0 if self.demanded else max(0, self.interval - self._since - 1)

    @property
    def due(self) -> bool:
        """Whether one is due after the step that is running."""
        return not self.remaining

    @property
    def spare_s(self) -> float:
        """How long training may wait for the previous snapshot's replication, within the same budget."""
        return max(0.0, SHARE * (self._since + 1) * self.step_s - self.cost_s - _typical(self._shared))

    def served(self, shared_s: float, rest_s: float) -> None:
        """The server's work on a snapshot: the time that it took from training, and the distance that its caps ask for."""
        self._shared.append(shared_s)
        self._rests.append(rest_s)

    def stepped(self, seconds: float, count: int = 1) -> None:
        self._steps.append(seconds)
        self._since += count
        most_s = max(_CREDIT_S, 2 * self.cost_s)
        self._credit_s = min(most_s, self._credit_s + _DEMANDED_SHARE * seconds * count)

    def advance(self) -> None:
        """Make one due now, unless the interval is fixed."""
        self._since += 0 if self._fixed else 2 * self.interval

    def repeat(self) -> None:
        """The last one did not count."""
        self._since = max(self._since, self.interval)

    def demand(self, *, always: bool = True) -> None:
        """Without `always`, only within a budget of its own, which very frequent evaluations use up."""
        if always or self._credit_s >= self.cost_s:
            self.demanded, self._credit_s = True, max(0.0, self._credit_s - self.cost_s)

    def taken(self) -> None:
        self._since = 0

    def measured(self, cost_s: float) -> None:
        self._costs.append(cost_s)


def _typical(samples: deque[float]) -> float:
    return statistics.median_low(samples) if samples else 0.0
