"""The interval between snapshots keeps their cost within 1 % of the training time."""

import itertools

import pytest

from ciuic_hook._runtime.snapshots.pace import Pace
from contract.checkpoints.interval import Failures
from contract.config.sections.checkpoint import Checkpoint
from trainer.checkpointing.interval import Cadence


def snapshots(pace, costs, *, step_s, steps):
    """The steps after which a snapshot is taken."""
    taken = []
    for step in range(1, steps + 1):
        due = pace.due
        pace.stepped(step_s)
        if due:
            pace.taken()
            pace.measured(next(costs))
            taken.append(step)
    return taken


@pytest.mark.parametrize("step_s", [0.03, 1.0, 30.0])
@pytest.mark.parametrize("cost_s", [0.001, 0.019, 0.021, 0.29, 4.0])
def test_as_often_as_one_percent_allows(cost_s, step_s):
    taken = snapshots(Pace(0), itertools.repeat(cost_s), step_s=step_s, steps=30_000)
    [interval] = {later - earlier for earlier, later in itertools.pairwise(taken)}
    if cost_s < 0.01 * step_s:
        assert interval == 1
    else:
        assert (
            cost_s / (interval * step_s)
            <= 0.01 * (1 + 1e-9)
            < cost_s / ((interval - 1) * step_s) * (1 + 2e-9)
        )


def test_a_busy_moment_does_not_stretch_the_interval():
    costs = itertools.cycle([0.0004, 0.3, 0.0003, 0.0002])
    assert snapshots(Pace(0), costs, step_s=0.05, steps=50) == list(range(1, 51))


@pytest.mark.parametrize(
    ("shared_s", "rest_s", "interval"), [(0, 0, 1), (0.0395, 0, 5), (0, 29.5, 30), (0.0395, 2, 5)]
)
def test_the_servers_work_counts_and_its_caps_hold(shared_s, rest_s, interval):
    pace = Pace(0)
    pace.served(shared_s, rest_s)
    assert snapshots(pace, itertools.repeat(0.01), step_s=1.0, steps=100)[-1] > 100 - interval
    assert pace.interval == interval


def test_a_fixed_interval_ignores_the_cost():
    assert snapshots(Pace(3), itertools.repeat(9.0), step_s=0.05, steps=10) == [3, 6, 9]


def test_waiting_for_a_replica_uses_only_what_the_copy_leaves_of_the_budget():
    pace = Pace(0)
    snapshots(pace, itertools.repeat(0.04), step_s=10.0, steps=3)
    assert pace.spare_s == pytest.approx(0.06)


def test_restarts_from_snapshots_do_not_put_off_a_timed_checkpoint():
    now, facts, due = [0.0], {}, []
    for _ in range(3):  # generations of 25 minutes
        cadence = Cadence(Checkpoint(interval_minutes=60), Failures(), clock=lambda: now[0])
        cadence.resume(facts, saved_step=0)
        now[0] += 25 * 60
        due.append(cadence.due())
        facts = cadence.facts(7, saving=False)
    assert due == [False, False, True]


@pytest.mark.parametrize(("on_disk", "owed"), [(100, True), (200, False)])
def test_a_checkpoint_that_a_failure_interrupted_is_made_up_for(on_disk, owed):
    before, after = (Cadence(Checkpoint(interval_steps=100), None, clock=lambda: 0.0) for _ in range(2))
    before.saved(0.1, 200)
    after.resume(before.facts(203, saving=False), saved_step=on_disk)
    assert after.due() == owed
    after.saved(0.1, 204)
    assert not after.due()


@pytest.mark.parametrize(("every", "always", "taken"), [(100, False, 10), (1, False, 29), (1, True, 1000)])
def test_snapshots_before_evaluations_cost_a_twentieth_of_the_training_at_most(every, always, taken):
    pace, count = Pace(0), 0
    pace.measured(2.0)
    for step in range(1, 1001):
        pace.stepped(1.0)
        if not step % every:
            pace.demand(always=always)
        count, pace.demanded = count + pace.demanded, False
    assert count == taken
