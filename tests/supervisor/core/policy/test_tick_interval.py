"""A run is polled faster than `tick_s` only while its recovery moves."""

import pytest

from ciuic.formats.journal import events as ev
from ciuic.supervisor.core.policy.tick_interval import SHORTEST_S, tick_interval, training_at
from tests.supervisor.core.make import BEGUN, events, failure, history

MEMBERS = ("n0", "n1")
RECOVERY = (
    failure(),
    ev.GenerationIntended(attempt=1, generation=2, members=MEMBERS, reason="x"),
    ev.GenerationWent(attempt=1, generation=2, members=MEMBERS, master="n0", port=4001),
    ev.GenerationResumed(attempt=1, generation=2, step=0),
)
RECOVERED = ev.Recovered(
    attempt=1,
    generation=2,
    step=8,
    failed_attempt=1,
    failed_generation=1,
    detect_s=0.0,
    restart_s=1.0,
    repeated_steps=0,
)


def interval(bodies: tuple[ev.Body, ...], after_s: float) -> float:
    return tick_interval(history(*bodies), 1.0, events(*BEGUN, *bodies)[-1].time + after_s)


@pytest.mark.parametrize("bodies", [(), (*RECOVERY, RECOVERED)])
def test_a_run_that_trains_is_polled_as_configured(bodies):
    assert interval(bodies, 0.0) == 1.0


def test_a_run_that_was_given_up_is_polled_as_configured():
    assert interval((failure(), ev.StateChanged(state="failed", reason="x")), 0.0) == 1.0


@pytest.mark.parametrize("stages", range(1, len(RECOVERY) + 1))
def test_each_stage_of_a_recovery_is_polled_fast_and_then_less_and_less(stages):
    found = [interval(RECOVERY[:stages], after_s) for after_s in (-0.001, 0.0, 3.0, 10.0, 3600.0)]
    assert found == pytest.approx([SHORTEST_S, SHORTEST_S, 0.3, 1.0, 1.0])


def test_times_of_a_clock_that_is_ahead_do_not_keep_the_polling_fast():
    assert interval(RECOVERY, -3600.0) == 1.0


def test_only_started_workers_without_a_failure_can_be_killed():
    found = [training_at(history(*RECOVERY[:stages])) for stages in range(4)]
    assert found == [(1, 1), None, None, (1, 2)]
