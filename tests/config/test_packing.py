"""Packing places every record once, and as densely as best fit decreasing does record by record."""

import random
from collections import Counter

import pytest

from ciuic.config.packing import Packing


def best_fit(sizes, capacity):
    rooms = []
    for size in sorted(sizes, reverse=True):
        room = min((room for room in rooms if room >= size), default=capacity)
        if room < capacity:
            rooms.remove(room)
        rooms.append(room - size)
    return sorted(rooms)


@pytest.mark.parametrize("truncate", [True, False])
def test_every_record_is_placed_once_by_best_fit(truncate):
    chance = random.Random(0)
    for _ in range(100):
        capacity, longest = chance.randint(2, 60), chance.randint(2, 80)
        lengths = [chance.randint(2, longest) for _ in range(chance.randrange(120))]
        sizes = [min(n - 1, capacity) for n in lengths if truncate or n - 1 <= capacity]
        packing = Packing(Counter(lengths), capacity, truncate=truncate)
        sequences = [packing.members(number) for number in range(packing.sequences)]
        assert sorted(member for members in sequences for member in members) == sorted(
            (size, index) for size, count in Counter(sizes).items() for index in range(count)
        )
        rooms = sorted(capacity - sum(size for size, _ in members) for members in sequences)
        assert rooms == best_fit(sizes, capacity)
        assert packing.too_long == sum(n > capacity + 1 for n in lengths)


def test_billions_of_records_are_packed_densely():
    packing = Packing({n: 10**9 // n for n in range(20, 4000)}, 4096, truncate=True)
    assert packing.records > 5e9
    assert 0.999 < packing.density <= 1


def test_the_order_that_checkpoints_rely_on_is_stable():
    packing = Packing({3: 3, 8: 2, 4: 1, 30: 1}, 10, truncate=True)
    assert [packing.members(number) for number in range(packing.sequences)] == [
        [(10, 0)],
        [(7, 0), (3, 0)],
        [(7, 1), (2, 0)],
        [(2, 1), (2, 2)],
    ]
