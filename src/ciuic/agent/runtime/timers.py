"""How long an agent has been waiting. Pure."""

import statistics
from collections import deque

_SUSPENDED_S = 5.0  # between two iterations: longer than any of the loop's own work takes
_OVERDUE_S, _OVERDUE_STEPS = 15.0, 3


class WaitTimers:
    """Measures the waits that `decide` limits, without the time in which the agent was stopped or blocked."""

    def __init__(self, now: float) -> None:
        self._now = self._busy_at = now
        self._first_done_at: dict[int, float] = {}  # by generation
        self._position, self._stepped_at = (0, 0), now
        self._steps: deque[float] = deque(maxlen=5)

    def advance(self, now: float) -> float:
        """Begin an iteration. Returns for how long the agent was suspended before it, or 0."""
        gap, self._now = now - self._now, now
        if gap <= _SUSPENDED_S:
            return 0.0
        self._busy_at += gap
        self._stepped_at += gap
        self._first_done_at = {generation: at + gap for generation, at in self._first_done_at.items()}
        return gap

    def idle_s(self, *, busy: bool) -> float:
        """Time since the node was last busy."""
        if busy:
            self._busy_at = self._now
        return self._now - self._busy_at

    def step_overdue(self, generation: int, step: int, *, saving: bool) -> bool:
        """Whether the workers cannot be expected to end a step soon, as in a load, an evaluation or a stall."""
        if (generation, step) != self._position and generation == self._position[0] and self._position[1]:
            self._steps.append(self._now - self._stepped_at)
        if (generation, step) != self._position or saving:
            self._position, self._stepped_at = (generation, step), self._now
        usual_s = statistics.median_low(self._steps or [0.0])
        return self._now - self._stepped_at > max(_OVERDUE_S, _OVERDUE_STEPS * usual_s)

    def since_done_s(self, generation: int, *, done: bool) -> float:
        """Time since the first agent was done in this generation; 0 before that."""
        if done:
            self._first_done_at.setdefault(generation, self._now)
        return self._now - self._first_done_at.get(generation, self._now)
