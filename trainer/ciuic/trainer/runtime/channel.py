"""Agreements of all ranks on the host, in a number of steps that grows with the logarithm of their number.

Gloo connects every member of a group to every other one, and its all_reduce, reduce and all_gather go round a ring.
So the ranks form a tree of small groups: values are combined on the way up, and the result is broadcast on the way
down. Only ordinary collectives are used, so the flight recorder shows where each rank waits.
"""

import operator
import pickle
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import reduce
from typing import Any, TypeVar

import torch
import torch.distributed as dist

T = TypeVar("T")

GROUP_SIZE = 4
_SMALL = 1024  # bytes of a pickle that `merged` takes
# Agreements happen around saves, which may take long on a slow file system; a peer that dies closes its
# connections and is noticed at once all the same.
LEAST_TIMEOUT = timedelta(hours=2)


def tree(size: int) -> Iterator[range]:
    """The groups of `size` ranks, lowest level first. A group's first rank represents it on the next level."""
    stride = 1
    while stride < size:
        span = stride * GROUP_SIZE
        for first in range(0, size - stride, span):
            yield range(first, min(first + span, size), stride)
        stride = span


class Channel:
    """Small agreements of all ranks on the host (float64 numbers and small objects). One thread at a time."""

    def __init__(self, rank: int, size: int, timeout: timedelta = LEAST_TIMEOUT) -> None:
        self.rank = rank
        self.size = size
        self._groups: list[tuple[range, Any]] = []  # of this rank, lowest level first
        for members in tree(size):  # torch requires every rank to create every group, in the same order
            group = dist.new_group(list(members), backend="gloo", timeout=timeout)
            if rank in members:
                self._groups.append((members, group))

    def sums(self, *numbers: float) -> list[float]:
        """The sums of these numbers over all ranks, the same on each to the last bit."""
        if self.size == 1:
            return [float(number) for number in numbers]
        values = torch.tensor(numbers, dtype=torch.float64)
        for _, group in self._groups:
            dist.all_reduce(values, group=group)
        found: list[float] = self._downwards(values).tolist()
        return found

    def from_leader(self, value: Any) -> Any:
        """Rank 0's value, on every rank."""
        box = [value]
        for members, group in reversed(self._groups):
            dist.broadcast_object_list(box, src=members[0], group=group)
        return box[0]

    def to_leader(self, value: T) -> list[T]:
        """Every rank's value in the order of ranks, on rank 0; empty on the others."""
        found = self._upwards([value], operator.add)
        return found if self.rank == 0 else []

    def gather(self, value: Any) -> list[Any]:
        """Every rank's value in the order of ranks, on every rank. That grows with the ranks: not for each step."""
        found: list[Any] = self.from_leader(self.to_leader(value))
        return found

    def merged(self, value: T, merge: Callable[[T, T], T]) -> T:
        """All ranks' values merged in the order of ranks, on every rank. `merge` must be associative.

        For each step: the values travel in a buffer of fixed size, which saves the exchange of their sizes.
        """
        for members, group in self._groups:
            buffers = [torch.empty(_SMALL, dtype=torch.uint8) for _ in members]
            dist.all_gather(buffers, _packed(value), group=group)
            value = reduce(merge, map(_unpacked, buffers))
        found: T = _unpacked(self._downwards(_packed(value)))
        return found

    def _downwards(self, tensor: torch.Tensor) -> torch.Tensor:
        """Overwrites the tensor with that of the top group, whose members all have the same."""
        for members, group in reversed(self._groups):
            if members.step * GROUP_SIZE < self.size:
                dist.broadcast(tensor, src=members[0], group=group)
        return tensor

    def _upwards(self, value: T, merge: Callable[[T, T], T]) -> T:
        """This rank's value merged with those of all ranks below it in the tree."""
        for members, group in self._groups:
            found: list[Any] | None = [None] * len(members) if self.rank == members[0] else None
            dist.gather_object(value, found, dst=members[0], group=group)
            if found is not None:
                value = reduce(merge, found)
        return value


def _packed(value: object) -> torch.Tensor:
    data = pickle.dumps(value)
    if len(data) > _SMALL:
        raise ValueError(f"a value of {len(data)} bytes is too large for an agreement at each step")
    return torch.frombuffer(bytearray(data.ljust(_SMALL)), dtype=torch.uint8)


def _unpacked(buffer: torch.Tensor) -> Any:
    return pickle.loads(buffer.numpy().tobytes())  # noqa: S301 - from our own ranks, as in torch's object collectives
