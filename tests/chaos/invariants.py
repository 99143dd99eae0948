"""What the ranks' own log must show, whatever the faults were. Pure."""

from itertools import pairwise
from typing import NamedTuple


class Row(NamedTuple):
    attempt: int
    generation: int
    rank: int
    step: int
    weights: str

    @property
    def start(self):
        return self.attempt, self.generation


def parse(log: str) -> list[Row]:
    lines = (line.split() for line in log.split("\n")[:-1])
    return [Row(*map(int, numbers), weights) for *numbers, weights in lines]


def same_weights(rows, undisturbed):
    expected = {(row.rank, row.step): row.weights for row in undisturbed}
    for row in rows:
        assert row.weights == expected.get((row.rank, row.step)), f"not the undisturbed run's weights: {row}"


def one_training_at_a_time(rows):
    for earlier, later in pairwise(rows):
        assert earlier.start <= later.start, f"two trainings at a time: {later} follows {earlier}"
    assert len({row[:4] for row in rows}) == len(rows), "two trainings at a time, in one generation"


def no_state_lost(rows, kept_step):
    """`kept_step` was stored before these rows, in a place that no fault has touched since."""
    for row in rows:
        assert row.step >= kept_step, f"state lost: step {kept_step} was stored before {row}"


def saved_step(rows, save_steps):
    """The last save of a program that saves synchronously: all ranks have done the step after it."""
    first = {row.start: row.step for row in reversed(rows)}
    saves = (row.step - 1 for row in rows if row.step - 1 > first[row.start])
    return max((step for step in saves if step % save_steps == 0), default=0)


def no_false_completion(rows, total):
    last = max((row.step for row in rows), default=0)
    assert last == total, f"false completion at step {last} of {total}"
