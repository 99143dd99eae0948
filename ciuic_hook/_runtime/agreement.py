"""How the ranks of a training come to one decision."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeVar

from ciuic_hook._progress import default_store


@dataclass(frozen=True)
class Votes:
    """A rank's votes at one step. What one rank says holds for all.

    An adapter with an all-reduce of its own passes a dataclass that has these fields among others.
    """

    stop: bool = False  # save and leave
    no_snapshot: bool = False  # take none after this step
    snapshot_missed: bool = False  # a part of the last one is missing


AnyVotes = TypeVar("AnyVotes", bound=Any)


class Ranks:
    """The ranks of one training. They talk through torch's key-value store."""

    def __init__(self, rank: int, size: int, prefix: str) -> None:
        self.rank, self.size, self.first = rank, size, rank == 0
        self._prefix = f"ciuic/{prefix}/"
        self._store: Any = default_store() if size > 1 else None

    @property
    def decides(self) -> bool:
        """Whether this rank cannot wait for another's decision."""
        return self.first or self._store is None

    def publish(self, key: str, value: object) -> None:
        if self._store is not None:
            self._store.set(self._prefix + key, json.dumps(value))

    def receive(self, key: str, seconds: float) -> Any:
        self._store.wait([self._prefix + key], timedelta(seconds=seconds))
        return json.loads(self._store.get(self._prefix + key))

    def arrives_last(self, key: str) -> bool:
        """True on exactly one rank, once all have called it. Never waits."""
        if self._store is None:
            return self.first
        return bool(self._store.add(self._prefix + key, 1) == self.size)

    def all_arrived(self, key: str) -> bool:
        """Whether all ranks have called `arrives_last`. The first to ask fixes the answer for all."""
        if self._store is None:
            return self.size == 1
        key = self._prefix + key
        answer = "yes" if self._store.add(key, 0) == self.size else "no"
        return bool(self._store.compare_set(f"{key}/all", "", answer) == b"yes")

    def all_true(self, key: str, value: bool, seconds: float) -> bool:
        """Waits for all ranks, unless one says no."""
        if not value or self.arrives_last(key):
            self.publish(f"{key}/all", value)
            return value
        return bool(self.receive(f"{key}/all", seconds))

    def highest(self, values: list[int], device: Any) -> list[int]:
        """The maximum of each value over all ranks. Unlike the rest, this is a collective."""
        if self.size == 1:
            return values
        import torch

        backends = str(torch.distributed.get_backend()).lower()
        tensor = torch.tensor(values, device="cpu" if "gloo" in backends else device)
        torch.distributed.all_reduce(tensor, torch.distributed.ReduceOp.MAX)
        return list(tensor.tolist())
