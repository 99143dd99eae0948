"""Packs records into sequences of a fixed length: best fit decreasing, computed on the histogram of their sizes.

Sequences with the same composition are handled as one group, so the cost depends on the number of distinct sizes and
not on the number of records. Checkpoints store a position in the result: changing it breaks exact resume.
"""

import bisect
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate


@dataclass(frozen=True)
class _Group:
    """Sequences with the same composition; each of `parts` is (record size, records of that size per sequence)."""

    sequences: int
    parts: tuple[tuple[int, int], ...]


class Packing:
    """Assigns every record to exactly one sequence.

    A record's size is the number of positions it takes: its tokens minus one, because the last is only a label.
    """

    def __init__(self, lengths: Mapping[int, int], capacity: int, *, truncate: bool) -> None:
        """`lengths` maps a token count to its number of records. Long records are truncated, or else left out."""
        self.records = sum(lengths.values())
        self.longest = max(lengths, default=0)
        self.too_long = sum(count for length, count in lengths.items() if length - 1 > capacity)
        self.sizes: Counter[int] = Counter()
        for length, count in lengths.items():
            if length > 1 and (truncate or length - 1 <= capacity):
                self.sizes[min(length - 1, capacity)] += count
        self._groups = _best_fit(self.sizes, capacity)
        self._starts = [0, *accumulate(group.sequences for group in self._groups)]
        self._firsts = _first_records(self._groups)
        self.sequences = self._starts[-1]
        used = sum(size * count for size, count in self.sizes.items())
        self.density = used / max(1, self.sequences * capacity)

    def members(self, sequence: int) -> list[tuple[int, int]]:
        """The records of this sequence, each as (size, index among the records of that size)."""
        group = bisect.bisect_right(self._starts, sequence) - 1
        within = sequence - self._starts[group]
        return [
            (size, first + within * count + number)
            for (size, count), first in zip(self._groups[group].parts, self._firsts[group], strict=True)
            for number in range(count)
        ]


def _best_fit(sizes: Mapping[int, int], capacity: int) -> list[_Group]:
    by_room: dict[int, list[_Group]] = {}
    rooms: list[int] = []  # the keys of by_room, sorted

    def put(room: int, group: _Group) -> None:
        if room not in by_room:
            bisect.insort(rooms, room)
        by_room.setdefault(room, []).append(group)

    put(capacity, _Group(sum(sizes.values()), ()))  # as many empty sequences as could be needed
    for size in sorted(sizes, reverse=True):
        left = sizes[size]
        while left:
            at = bisect.bisect_left(rooms, size)
            room = rooms[at]
            group = by_room[room].pop()
            if not by_room[room]:
                del by_room[room], rooms[at]
            each = min(room // size, left)
            filled = min(group.sequences, left // each)
            put(room - each * size, _Group(filled, (*group.parts, (size, each))))
            if filled < group.sequences:
                put(room, _Group(group.sequences - filled, group.parts))
            left -= filled * each
    return [group for room in rooms for group in by_room[room] if group.parts]


def _first_records(groups: list[_Group]) -> list[list[int]]:
    """For each part of each group, the index of its first record among the records of that size."""
    assigned: Counter[int] = Counter()
    firsts: list[list[int]] = []
    for group in groups:
        firsts.append([])
        for size, count in group.parts:
            firsts[-1].append(assigned[size])
            assigned[size] += count * group.sequences
    return firsts
