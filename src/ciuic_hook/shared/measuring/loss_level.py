"""Recognizes a loss that jumps and stays there, from its value at each step. Pure."""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Any

_USUAL, _KNOWN = 16, 64  # values that give the level, and the scatter
_RISE, _LEAST_RISE, _SCATTERS = 0.35, 0.1, 2.0  # a jump exceeds all: relative, absolute, in median changes
_LASTS, _LONGEST = 30, 500  # values
_STAYS = 0.7  # of its height, from the first third to the last
_EVIDENCE = 4.0  # so many usual values end any rise
_WARM_UP = 0.1  # what a value counts while the learning rate grows


class LossLevel:
    """Detects a lasting jump from `usual` to `high`, which is 0 until then. `since`: a rise's first step, or 0."""

    def __init__(self, since: int = 0, usual: float = 0.0, high: float = 0.0) -> None:
        self.since, self.usual, self.high = since, usual, high
        self._before: deque[float] = deque(maxlen=_KNOWN)
        self._after: deque[float] = deque(maxlen=2 * _LONGEST)
        self._margin = self._evidence = self._lasted = self._rate = 0.0
        self._needed = _LASTS

    def facts(self) -> dict[str, Any]:
        """The arguments with which a later process goes on."""
        return {"since": self.since, "usual": self.usual, "high": self.high}

    def add(self, step: int, loss: float, rate: float = 0.0) -> bool:
        """Whether a jump is recognized now, or is over."""
        high, warming, self._rate = self.high, rate > self._rate, max(rate, self._rate)
        if math.isfinite(loss) and (self.since or self._rises(loss)):
            self.since = self.since or step
            self._after.append(loss)
            if not high:
                self._judge(loss, warming)
            elif len(newest := list(self._after)[-_LASTS:]) == _LASTS:
                self._end_if(median(newest) < self.usual + self._least_rise() / 2)
        elif math.isfinite(loss):
            self._before.append(loss)
        return high != self.high

    def _judge(self, loss: float, warming: bool) -> None:
        change = max(-1.0, min(1.0, (loss - self.usual) / self._margin - 0.5))
        self._evidence = min(_EVIDENCE, self._evidence + change)
        self._lasted += _WARM_UP if warming else 1
        if self._evidence > 0 and self._lasted >= self._needed:
            after, third = list(self._after), len(self._after) // 3
            first, middle, last = (median(after[at:][:third]) - self.usual for at in (0, third, -third))
            if min(middle, last) > max(self._margin, _STAYS * first):
                self.high = self.usual + last
            else:
                self._end_if(max(last, loss - self.usual) <= self._margin and self._lasted >= 2 * _LASTS)
        else:
            self._end_if(self._evidence <= 0)

    def _least_rise(self) -> float:
        return max(_RISE * self.usual, _LEAST_RISE, self._margin)

    def _rises(self, loss: float) -> bool:
        """A loss that can be negative has no level to compare with."""
        before, self._margin = list(self._before), 0.0
        if len(before) < _USUAL or min(before) < 0:
            return False
        levels = median(before[-_USUAL:]), median(before[-_USUAL // 2 :])  # one lags behind a rising curve
        self.usual = max(levels)
        if not min(levels) or loss <= self.usual + self._least_rise() / 2:
            return False
        scatter = median(abs(one - other) for one, other in zip(before, before[1:]))
        self._margin = max(self._least_rise(), _SCATTERS * scatter)
        return loss > self.usual + self._margin / 2

    def _end_if(self, over: bool) -> None:
        """Rises that end may belong to the data, as with batches sorted by length: a jump must last longer."""
        if not over:
            return
        high = sum(loss > self.usual + self._margin for loss in self._after)
        self._needed = min(_LONGEST, max(self._needed, 2 * high))
        self._before.extend(self._after)
        self._after.clear()
        self.since, self.high, self._evidence, self._lasted = 0, 0.0, 0.0, 0.0
