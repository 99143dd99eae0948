"""The batches that a hand-written loop has taken from its loader but not yet trained on, as a prefetcher does.

Such a loop takes more batches up to the end of its first step than in each later step. The surplus is saved, and
after a resume the loader gives it first. Reading those batches again would draw other random numbers.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter, deque
from collections.abc import Callable
from typing import Any

_MOST, _STEADY = 64, 3  # batches that are kept, and steps that prove a read-ahead


class ReadAhead:
    """Saves and replays the batches that a loop has taken from one loader but not yet trained on."""

    def __init__(self, fails: Callable[[Any], object]) -> None:
        """`fails`: whether a save could not hold these batches."""
        self._fails = fails
        self.replay: deque[Any] = deque()
        self.lead = 0  # the number of the pass that was begun before the loop and continued in it
        self.exact: bool | None = True  # whether what `state` holds is the surplus; None if unknown
        self._recent: deque[Any] = deque(maxlen=_MOST)
        self._counts, self._early = Counter[int](), set[int]()  # by pass: in this step; read before the loop
        self._first: int | None = None  # the count of the first step, and that of a usual one
        self._usual: int | None = None
        self._held = self.depth = self._steady = 0
        self._thread, self._threaded, self._resumed = threading.get_ident(), False, False

    def delivered(self, batch: Any, number: int) -> Any:
        self._threaded |= threading.get_ident() != self._thread
        self._counts[number] += 1
        if self._recent.maxlen:  # a prefetcher may replace the items of a batch
            leaves, shape = sys.modules["torch.utils._pytree"].tree_flatten(batch)
            self._recent.append((leaves, shape, _versions(leaves)))
        return batch

    def begin(self) -> None:
        """Before the loop's first step."""
        self._early = set(self._counts)

    def end_step(self, before: int, running: int) -> bool:
        """They are the open passes before and after the step, or 0. False if a resume has replayed in vain."""
        counts, self._counts, agrees = self._counts, Counter(), True
        own = sum(counts[number] for number in {before, running})  # other passes only look at batches
        count, ended = (
            own if running and not self._resumed else sum(counts.values()),
            running != before or not running,
        )
        if self._first is None:
            self._first, self.lead = count, running if running in self._early else self.lead
            self.exact = None if self._usual is None and count > 1 else self.exact
        elif self._usual is None:
            self._usual, self.exact = count, True
            self._held = self.depth = max(0, self._first - count) if count else 0
            count = self._usual
        if self._usual is not None and self.exact:
            self._held = self._held + count - self._usual if self.depth else 0
            regular = self._held == self.depth or (not running and 0 <= self._held < self.depth)
            if not (regular and (self.depth or ended or count == self._usual or not self._usual)):
                self.exact, agrees = False if self._steady >= _STEADY else None, not self._resumed
            self._steady += self._held == self.depth > 0
            self._recent = deque(self._recent, maxlen=self.depth)
        self._resumed = False
        if self._threaded or self.depth > _MOST:
            self.exact = False
        return agrees

    def state(self) -> dict[str, Any]:
        held = [*self._recent][-self._held :] if self._held and self.exact else []
        batches = [sys.modules["torch.utils._pytree"].tree_unflatten(*item[:2]) for item in held]
        if any(_versions(leaves) != versions for leaves, _, versions in held) or (
            batches and self._fails(batches)
        ):
            self.exact, batches = False, []
        facts = {"usual": self._usual, "depth": self.depth, "steady": self._steady, "lead": self.lead}
        return {"batches": [*batches, *self.replay], "exact": self.exact, **facts}

    def restore(self, state: dict[str, Any]) -> None:
        self.replay, self.lead = deque(state["batches"]), state["lead"]
        self.exact, self._resumed = state["exact"] or None, bool(self.replay)
        if state["exact"]:
            self._usual, self.depth, self._steady = state["usual"], state["depth"], state["steady"]


def _versions(leaves: list[Any]) -> list[int]:
    """They count changes in place, which a replay would repeat."""
    tensors = filter(sys.modules["torch"].is_tensor, leaves)
    return [item._version for item in tensors if not item.is_inference()]  # noqa: SLF001
