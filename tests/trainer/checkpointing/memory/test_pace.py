"""The interval between snapshots follows from their whole cost, the run's faults and its saves."""

import itertools
import math
import random

import pytest

from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.formats.checkpoints.interval import Failures
from ciuic.trainer.checkpointing.interval import SaveSchedule
from ciuic_hook.shared.snapshots.pace import Cost, Pace, snapshot_interval

DAY = 86400


def snapshots(pace, costs, *, step_s, steps, rest_s=0.0, saves=0):
    """The steps after which a snapshot is taken. `costs`: stalls."""
    taken = []
    for step in range(1, steps + 1):
        pace.stepped(step_s)
        if saves and not step % saves:
            pace.saved(0)
        if pace.due:
            pace.begin().stall_s = next(costs)
            pace.end(rest_s)
            taken.append(step)
    return taken


def take(pace, beside, **cost):
    """One snapshot, with the times of the steps beside its work."""
    vars(pace.begin()).update(cost)
    for seconds in beside:
        pace.stepped(seconds)
    pace.end(0.0)


def train(pace, seconds):
    for item in seconds:
        pace.stepped(item)


@pytest.mark.parametrize(
    ("cost_s", "trained_s", "faults", "rest_s", "steps"),
    [
        (0.5, 0, 0, 0, 25),  # young
        (0.5, 3 * DAY, 200, 0, 25),  # troubled
        (0.5, 3 * DAY, 2, 0, 147),
        (0.5, 3 * DAY, 0, 0, 255),
        (0.5, 3 * DAY, 0, 600, 300),
        (0.0, 3 * DAY, 0, 0, 1),
    ],
)
def test_the_interval(cost_s, trained_s, faults, rest_s, steps):
    assert snapshot_interval(cost_s, 2.0, trained_s, faults, rest_s) == steps


@pytest.mark.parametrize("step_s", [0.03, 1.0, 30.0])
@pytest.mark.parametrize("cost_s", [0.001, 0.019, 0.021, 0.29, 4.0])
def test_a_troubled_run_gets_them_as_often_as_one_percent_allows(cost_s, step_s):
    taken = snapshots(Pace(0, faults=10**9), itertools.repeat(cost_s), step_s=step_s, steps=30_000)
    [interval] = {later - earlier for earlier, later in itertools.pairwise(taken)}
    assert interval == math.ceil(cost_s / 0.01 / step_s)


def test_a_reliable_run_pays_ever_less():
    taken = snapshots(Pace(0), itertools.repeat(0.5), step_s=10.0, steps=3 * DAY // 10)
    gaps = [later - earlier for earlier, later in itertools.pairwise(taken)]
    assert gaps == sorted(gaps)
    assert (gaps[0], gaps[-1]) == (5, 51)
    assert 0.5 * len(taken) / (3 * DAY) < 0.002


def test_earlier_starts_count_with_their_faults():
    reliable, troubled = Pace(0, 3 * DAY, 0), Pace(0, 3 * DAY, 500)
    first, second = (
        snapshots(it, itertools.repeat(0.5), step_s=10.0, steps=60) for it in (reliable, troubled)
    )
    assert (first, second[:3]) == ([1, 52], [1, 6, 11])


def test_a_busy_moment_does_not_stretch_the_interval():
    costs = itertools.cycle([0.0004, 0.3, 0.0003, 0.0002])
    assert snapshots(Pace(0, faults=10**9), costs, step_s=0.05, steps=50) == list(range(1, 51))


def test_the_servers_caps_hold():
    assert snapshots(Pace(0), itertools.repeat(0.01), step_s=1.0, steps=70, rest_s=29.5) == [1, 31, 61]


@pytest.mark.parametrize("ahead", [False, True])
def test_a_fixed_interval_ignores_the_cost_and_the_saves(ahead):
    pace, taken = Pace(3, ahead=ahead), []
    for step in range(1, 11):
        before = pace.due
        pace.stepped(0.05)
        if before if ahead else pace.due:
            pace.begin().stall_s = 9.0
            pace.end(0.0)
            taken.append(step)
        pace.saved(0)
    assert (taken, pace.needless) == ([3, 6, 9], False)


def test_waiting_for_a_replica_uses_only_what_the_copy_leaves_of_the_budget():
    pace = Pace(0)
    snapshots(pace, itertools.repeat(0.04), step_s=10.0, steps=1)
    pace.stepped(10.0)
    assert pace.spare_s == pytest.approx(0.06)


def test_the_interval_counts_from_a_save():
    taken = snapshots(Pace(0), itertools.repeat(0.3), step_s=1.0, steps=150, saves=50)
    assert taken == [1, 31, 80, 130]


def test_none_is_taken_between_frequent_saves_and_their_memory_is_needless():
    pace = Pace(0)
    assert snapshots(pace, itertools.repeat(0.3), step_s=1.0, steps=39, saves=20) == [1]
    assert not pace.needless
    assert snapshots(pace, itertools.repeat(0.3), step_s=1.0, steps=1000, saves=1) == []
    assert pace.needless
    assert snapshots(pace, itertools.repeat(0.3), step_s=1.0, steps=31) == [30]
    assert not pace.needless


@pytest.mark.parametrize(
    ("fixed", "seconds", "due"), [(0, 10, False), (0, 40, True), (1, 0, True), (5, 40, False)]
)
def test_an_evaluation_counts_as_work(fixed, seconds, due):
    pace = Pace(fixed)
    train(pace, [1.0])
    take(pace, [], stall_s=0.3)
    pace.passed(seconds)
    assert pace.due == due


def test_a_save_that_is_older_than_the_snapshot_does_not_count():
    pace = Pace(0)
    snapshots(pace, itertools.repeat(0.3), step_s=1.0, steps=11)
    pace.saved(15)
    pace.saved(12)
    assert (pace.remaining, pace.needless) == (20, False)


@pytest.mark.parametrize(
    ("beside", "cost", "whole_s"),
    [
        ([1.3, 1.2], {"most_s": 2.0}, 0.6),
        ([1.3, 1.2], {"most_s": 2.0, "waited_s": 0.2}, 0.6),  # that wait is part of a step
        ([1.0, 9.0], {"most_s": 2.0}, 2.1),  # an evaluation
        ([0.7, 1.0], {"most_s": 2.0, "least_s": 0.05}, 0.15),
    ],
)
def test_the_slowing_of_steps_beside_a_copy_counts(beside, cost, whole_s):
    pace = Pace(0)
    train(pace, [1.0] * 5)
    take(pace, beside, stall_s=0.1, **cost)
    train(pace, [1.0] * 5 + [3.0] * 20)  # later steps say nothing about it
    assert pace.cost_s == pytest.approx(whole_s)


def test_the_step_in_which_the_trainer_learns_of_the_end_is_beside_it():
    pace = Pace(0, ahead=True)
    train(pace, [1.0] * 5)
    take(pace, [], most_s=2.0)
    train(pace, [1.4, 1.0, 1.0])
    assert pace.cost_s == pytest.approx(0.4)


def test_without_a_calm_step_all_of_the_work_counts_until_there_is_one():
    cost = Cost(most_s=2.0, steps=[1.2])
    assert (cost.whole_s([]), cost.whole_s([1.0])) == (2.0, pytest.approx(0.2))


def test_the_slow_first_steps_of_a_start_are_not_taken_for_a_cost():
    pace = Pace(0)
    train(pace, [9.0])
    take(pace, [5.0, 3.0], stall_s=0.1, most_s=4.0)
    train(pace, [1.0] * 5)
    assert pace.cost_s == pytest.approx(0.1)


def test_uneven_steps_are_not_taken_for_a_cost():
    draw = random.Random(0).uniform
    costs = [
        Cost(most_s=60.0, steps=[draw(5, 15)]).whole_s([draw(5, 15) for _ in range(10)]) for _ in range(200)
    ]
    assert sum(map(bool, costs)) < 70  # so the median of five is mostly 0


def test_the_preparation_of_buffers_counts_for_one_interval():
    pace = Pace(0)
    pace.begin().stall_s = 0.5  # it has only begun to prepare them
    pace.hurry()
    assert pace.due
    cost = pace.begin()
    cost.stall_s, cost.prepared = cost.stall_s + 1.5, True
    pace.end(0.0)
    train(pace, [1.0])
    assert pace.interval == 200
    take(pace, [], stall_s=0.3)
    assert pace.interval == 30


def test_restarts_from_snapshots_do_not_put_off_a_timed_checkpoint():
    now, facts, due = [0.0], {}, []
    for _ in range(3):  # generations of 25 minutes
        cadence = SaveSchedule(Checkpoint(interval_minutes=60), Failures(), clock=lambda: now[0])
        cadence.resume(facts, saved_step=0)
        now[0] += 25 * 60
        due.append(cadence.due())
        facts = cadence.facts(7, saving=False)
    assert due == [False, False, True]


@pytest.mark.parametrize(("on_disk", "owed"), [(100, True), (200, False)])
def test_a_checkpoint_that_a_failure_interrupted_is_made_up_for(on_disk, owed):
    before, after = (SaveSchedule(Checkpoint(interval_steps=100), None, clock=lambda: 0.0) for _ in range(2))
    before.saved(0.1, 200)
    after.resume(before.facts(203, saving=False), saved_step=on_disk)
    assert after.due() == owed
    after.saved(0.1, 204)
    assert not after.due()
