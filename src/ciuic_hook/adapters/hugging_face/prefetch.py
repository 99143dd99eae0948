"""The random numbers of the batch that a Trainer's loader has fetched ahead, as for masking or augmentation.

Trainer's own resume fetches its first batches with other numbers, and only then restores the generators.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook.runtime.generators import FEATURE, Generators
from ciuic_hook.runtime.patching import wrap
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.training.global_generators import random_state, set_random_state


class Prefetch:
    """Replays a prefetched batch's random state. Sees only fetches between `begin` and `end`, without workers."""

    active: Prefetch | None = None

    def __init__(self) -> None:
        self._ahead: dict[str, Any] = {}  # before the last fetch
        self._restored: list[dict[str, Any]] = []
        self._after: dict[str, Any] = {}
        self.draws: dict[Any, Any] = {}  # as `_ahead`, of the data set's and the collator's own generators
        self._own: Generators | None = None

    def state(self) -> list[dict[str, Any]]:
        ahead = self._ahead or next(iter(self._restored), {})
        return [ahead, random_state()] if ahead else []

    def restore(self, state: list[dict[str, Any]]) -> None:
        self._restored = state

    def continue_with(self, state: dict[str, Any]) -> None:
        """An evaluation has drawn numbers between the restore and the first fetch."""
        self._restored = self._restored and [self._restored[0], state]

    def begin(self, loader: Any) -> None:
        _follow_fetches()
        self._own = self._own or Generators.of(loader)
        Prefetch.active = (
            self if type(loader).__name__ == "DataLoaderShard" and not loader.num_workers else None
        )

    def end(self) -> None:
        if self._restored and self._ahead and not _equal(now := random_state(), self._restored[1]):
            self._after = now
        Prefetch.active, self._restored = None, []

    def generators_loaded(self) -> None:
        """Trainer has undone the draws of the first fetches."""
        if self._after:
            set_random_state(self._after)
        self._after = {}

    def fetch(self, original: Callable[[], Any]) -> Any:
        assert self._own is not None
        now = attempt(FEATURE, self._own.state) or {}
        if repeats := self._restored and not self._ahead:
            set_random_state(self._restored[0])
            attempt(FEATURE, self._own.restore, self.draws)
        self._ahead, self.draws = random_state(), self.draws if repeats else now
        batch = original()
        if repeats:
            set_random_state(self._restored[1])
            attempt(FEATURE, self._own.restore, now)
        return batch


@functools.cache
def _follow_fetches() -> None:
    def fetch(original: Callable[..., Any], /, *args: Any) -> Any:
        if (active := Prefetch.active) is None:
            return original(*args)
        Prefetch.active = None  # a data set may use a loader itself
        batch = active.fetch(lambda: original(*args))
        Prefetch.active = active
        return batch

    wrap(sys.modules["torch.utils.data._utils.fetch"]._MapDatasetFetcher, "fetch", fetch)  # noqa: SLF001


def _equal(first: dict[str, Any], second: dict[str, Any]) -> bool:
    numpy = [(state["numpy"][1].tobytes(), state["numpy"][2:]) for state in (first, second)]
    return (
        first["torch"].equal(second["torch"]) and first["python"] == second["python"] and numpy[0] == numpy[1]
    )
