"""The driver notices each kind of violation, and a seed repeats its faults."""

from itertools import islice

import pytest

from tests.chaos import invariants
from tests.chaos.episode import WEIGHTS, bursts


def rows(generation, steps):
    return invariants.parse("".join(f"1 {generation} 0 {step} w{step}\n" for step in steps) + "1 9 0")


def check(found):
    invariants.same_weights(found, rows(0, range(10)))
    invariants.one_training_at_a_time(found)
    invariants.no_state_lost(found[7:], invariants.saved_step(found[:7], 4))
    invariants.no_false_completion(found, 9)


@pytest.mark.parametrize(
    ("restart", "violation"),
    [
        ([invariants.Row(1, 2, 0, 9, "w8")], "weights"),
        (rows(2, range(4, 11)), "weights"),
        (rows(2, range(4, 10)) + rows(1, [7]), "two trainings"),
        (rows(1, range(4, 10)), "two trainings"),
        (rows(2, range(3, 10)), "state lost"),
        (rows(2, range(4, 9)), "false completion"),
    ],
)
def test_a_violation_is_named(restart, violation):
    check(rows(1, range(7)) + rows(2, range(4, 10)))
    with pytest.raises(AssertionError, match=violation):
        check(rows(1, range(7)) + restart)


def test_a_seed_fixes_the_faults_and_all_kinds_occur():
    first, again, other = (list(islice(bursts(seed, ["evict"]), 200)) for seed in "aab")
    assert first == again != other
    assert {fault.name for burst in first for fault in burst} == {*WEIGHTS, "evict"}
