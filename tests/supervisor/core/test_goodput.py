"""Effective training time while a fault is open, against values computed by hand."""

from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.supervisor.core.alerting.digest import digests
from ciuic.supervisor.core.model.goodput import lost_time
from ciuic.supervisor.core.model.observation import CheckpointReading
from ciuic.supervisor.core.policy.observed_events import recovered
from tests.supervisor.core.make import failure, node, seen, worker
from tests.supervisor.dashboard.scenes import history_of
from tests.supervisor.runs import config_of

START = 1000.0
SAVED = CheckpointReading(step=80, attempt=1, generation=1, path="p")
ENDED = (120, ev.AttemptEnded(attempt=1, job_state="ended-failed", reason=""))
FAILED = (130, ev.StateChanged(state="failed", reason=""))
RESTARTED = [
    (115, ev.GenerationWent(attempt=1, generation=2, members=("n0",), master="n0", port=1)),
    (120, ev.GenerationResumed(attempt=1, generation=2, step=80)),
]


def queued(reason):
    return [
        (150, ev.AttemptIntended(attempt=2, tag="t", reason=reason)),
        (150, ev.AttemptSubmitted(attempt=2, job_id="8")),
    ]


def after_a_hang(later, step=100):
    """100 steps of one second, a checkpoint at 80, and a hang that is detected after 10 seconds."""
    timed = [(110, failure(step=100, detected_s=10.0)), *later]
    events = (ev.Event(seq=9, time=START + at, epoch=1, body=body) for at, body in timed)
    history = fold(events, history_of("r", 1, at=START))
    generation = history.attempts[0].newest.number
    beat = node(0, worker(0, step=step), generation=generation)
    return history, seen(beat, generation=generation, checkpoint=SAVED, resume_step=80 * (generation - 1))


@pytest.mark.parametrize(
    ("later", "step", "elapsed", "lost"),
    [
        pytest.param([], 100, 200, 120, id="not restarted"),
        pytest.param([ENDED], 100, 200, 120, id="backing off"),
        pytest.param([ENDED, *queued("hang")], 100, 150, 70, id="queue time is excluded"),
        pytest.param([ENDED, FAILED], 100, 110, 30, id="given up"),
        pytest.param([ENDED, FAILED, *queued("resumed by operator")], 100, 110, 30, id="resumed by a user"),
        pytest.param(RESTARTED, 80, 200, 120, id="restarted without progress"),
        pytest.param(RESTARTED, 160, 200, 40, id="recovered while the supervisor was down"),
        pytest.param([], 190, 200, 10, id="the hang ended by itself"),
    ],
)
def test_an_open_fault_counts_until_training_continues(later, step, elapsed, lost):
    time = lost_time(*after_a_hang(later, step), START + 200)
    assert (time.elapsed_s, time.lost_s, time.ratio) == pytest.approx((elapsed, lost, 1 - lost / elapsed))


def after_bad_numbers(*later):
    """100 steps of one second, with bad numbers from step 30 on, and checkpoints at 20 and 80."""
    timed = [(100, failure(step=30, limits={"seen": 100})), *later]
    events = (ev.Event(seq=9, time=START + at, epoch=1, body=body) for at, body in timed)
    return fold(events, history_of("r", 1, at=START))


@pytest.mark.parametrize("ordered", [False, True], ids=["a script", "a rollback of the built-in trainer"])
def test_an_open_fault_counts_the_steps_with_bad_numbers(ordered):
    bounds = (100, ev.BoundsSet(min_step=0, max_step=30, skip_windows=(), reason=""))
    saved = replace(SAVED, older=(20,)) if ordered else replace(SAVED, step=20)
    observation = seen(node(0, worker(0, step=100)), checkpoint=saved)
    cost = lost_time(after_bad_numbers(*[bounds] * ordered), observation, START + 110).open_fault
    assert (cost.repeated_steps, cost.repeated_s, cost.restart_s) == pytest.approx((80, 80, 10))


def test_a_recovery_counts_the_steps_with_bad_numbers():
    history = after_bad_numbers(RESTARTED[0], (120, ev.GenerationResumed(attempt=1, generation=2, step=20)))
    beat = node(0, worker(0, step=21), generation=2)
    found = recovered(history, seen(beat, generation=2, members=("n0",), resume_step=20), START + 121)
    assert (found.repeated_steps, found.step_s) == pytest.approx((80, 1))


def test_a_job_during_which_the_clock_was_set_back_leaves_the_effective_time_unknown():
    back = [(at - 7200, body) for at, body in (ENDED, *queued("hang"))]
    went = (-7040, ev.GenerationWent(attempt=2, generation=1, members=("n0",), master="n0", port=1))
    time = lost_time(*after_a_hang([*back, went], 100), START - 7000)
    assert (time.elapsed_s, time.ratio) == (None, None)


def test_the_digest_includes_an_open_fault():
    config = config_of(alerts={"wecom": [{"digest": "00:20", "time_zone": "UTC"}]})
    [digest] = digests(*after_a_hang([]), config, START + 200)
    assert "40.0%" in digest.text["en"]
    assert "lost 2.0 min" in digest.text["en"]


def test_the_digest_counts_no_repeated_steps_of_a_script_that_reports_none():
    config = config_of(alerts={"wecom": [{"digest": "00:20", "time_zone": "UTC"}]})
    history, observation = after_a_hang([], step=0)
    [attempt] = history.attempts
    silent = replace(attempt.newest, resume_step=None, failure=replace(attempt.newest.failure, step=0))
    history = replace(history, attempts=(replace(attempt, generations=(silent,)),))
    [digest] = digests(history, replace(observation, checkpoint=None, resume_step=None), config, START + 200)
    assert "lost at least" in digest.text["en"]
    assert "repeated" not in digest.text["en"]
