"""Times of occurrence under wrong node clocks, and the cost of a fault, against values computed by hand."""

import json
from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.journal.happened import as_happened
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.times import TIMES
from ciuic.supervisor.core.alerting.failures import recovered
from ciuic.supervisor.core.model.dating import dated
from ciuic.supervisor.core.model.goodput import lost_time, seconds_lost
from ciuic.supervisor.core.model.observation import CheckpointReading
from ciuic.supervisor.report.facts import attempt_facts
from ciuic.supervisor.report.timeline import stretches
from ciuic.supervisor.view.timeline import story
from tests.supervisor.core.make import BEGUN, failure, node, seen, worker

NOW = 2000.0
WENT, RESUMED = BEGUN[3:5]
MISSED = (WENT, RESUMED, ev.CheckpointSeen(step=5, attempt=1, generation=1), failure(nodes=(), detected_s=50))


def journal(*timed: tuple[float, ev.Body]) -> list[ev.Event]:
    submitted = [(1000.0, body) for body in BEGUN[:3]]
    return [ev.Event(seq=n, time=at, epoch=1, body=body) for n, (at, body) in enumerate([*submitted, *timed])]


def recorded_late(skew: float, *, beat_at: float = NOW, watched_s: float = 0.0) -> list[ev.Event]:
    """The job started 600 s before the beat, trained from 590 s, saved at 300 s and crashed at 50 s before it."""
    times = {"at": beat_at + skew, "started": 600.0, "begun": 590.0, "stepped": 589.0, "first_step": 0}
    saved = CheckpointReading(step=5, attempt=1, generation=1, path="p", saved_at=(beat_at + skew - 300,))
    beat = replace(node(0, silent_s=0.0, health={TIMES: times}), moved=bool(watched_s))
    observation = seen(beat, checkpoint=saved, watched_s=watched_s)
    events = journal()
    for body in MISSED:
        events.append(ev.Event(seq=9, time=NOW, epoch=1, body=dated(body, fold(events), observation, NOW)))
    return events


@pytest.mark.parametrize(
    ("skew", "look", "expected"),
    [
        pytest.param(0, {}, [1400, 1410, 1700, 1950], id="right clock"),
        pytest.param(0, {"beat_at": 1800}, [1200, 1210, 1500, 1750], id="the agent has left"),
        pytest.param(86_400, {}, [1400, 1410, 1700, 1950], id="a day ahead"),
        pytest.param(-900, {}, [1000, 1010, 1300, 1550], id="behind: not before the submission"),
        pytest.param(-900, {"watched_s": 1}, [1400, 1410, 1700, 1950], id="behind, and the beat moves"),
        pytest.param(-900, {"watched_s": 900}, [0, 0, 0, 0], id="a supervisor was watching"),
    ],
)
def test_a_wrong_clock_changes_neither_order_nor_durations(skew, look, expected):
    assert [event.body.happened_at for event in recorded_late(skew, **look)[3:]] == expected


def test_decisions_keep_the_times_of_the_journal():
    history = fold(recorded_late(0, beat_at=1800))
    item, shown = history.generation(1, 1), as_happened(history).generation(1, 1)
    assert {item.went_at, item.resumed_at, item.failed_at, history.checkpoint_at} == {NOW}
    assert (item.failure.detected_s, history.open_failure.at) == (50, NOW)
    assert (shown.went_at, shown.resumed_at, shown.failure.detected_s) == (1200, 1210, 250)


def test_an_agent_that_reports_no_times_leaves_the_event_as_it_is():
    assert not dated(WENT, fold(journal()), seen(watched_s=0.0), NOW).happened_at


@pytest.mark.parametrize(("stored", "read"), [(1500, 1500), (NOW + 1, 0), (-1, 0), ("soon", 0)])
def test_an_impossible_time_in_the_journal_is_ignored(stored, read):
    line = json.loads(encode(ev.Event(seq=1, time=NOW, epoch=1, body=WENT)))
    assert "happened_at" not in line
    assert decode(json.dumps(line | {"happened_at": stored}).encode()).body.happened_at == read


def restart(generation: int, at: float, step: int) -> list[tuple[float, ev.Body]]:
    """A crash at `step` that is detected after 2 s, and a restart of 34 s that repeats 10 steps."""
    new = {"attempt": 1, "generation": generation + 1}
    parts = {"detect_s": 2.0, "restart_s": 34.0, "repeated_steps": 10}
    return [
        (at, failure(generation=generation, step=step, detected_s=2.0)),
        (at + 1, replace(WENT, **new)),
        (at + 2, ev.GenerationResumed(**new, step=step - 10)),
        (
            at + 34,
            ev.Recovered(**new, **parts, step=step - 9, failed_attempt=1, failed_generation=generation),
        ),
    ]


FIRST = [(1000.0, WENT), (1000.0, RESUMED), *restart(1, 1102, 100)]  # one second a step


def test_a_fault_costs_the_same_after_the_pace_has_changed_and_other_faults_have_followed():
    events = journal(*FIRST, *restart(2, 1606, 190))  # five seconds a step
    history = fold(events)
    later = seen(node(0, worker(0, step=9000), generation=3), generation=3, resume_step=180)
    assert [seconds_lost(cost) for cost in lost_time(history, later, NOW).faults] == [46, 86]
    assert "Time lost: 46.0 s" in recovered(fold(journal(*FIRST)), history.faults[0]).text["en"]
    assert "Time lost: 86.0 s" in recovered(history, history.faults[1]).text["en"]
    assert [line[-11:] for line in story(events) if "recovered" in line] == ["46.0 s lost", "86.0 s lost"]


def test_the_cost_without_known_repeats_is_a_lower_bound():
    *before, (at, back) = FIRST
    events = journal(*before, (at, replace(back, repeated_steps=0, repeated_known=False)))
    assert "Time lost: at least 36.0 s" in recovered(fold(events), events[-1].body).text["en"]
    assert story(events)[-1].endswith("at least 36.0 s lost")


def test_a_restart_is_drawn_until_its_first_step():
    drawn = stretches(attempt_facts(fold(journal(*FIRST)).attempts[0]), NOW)
    assert [(phase, start, stop) for phase, start, stop, _ in drawn if stop > start] == [
        ("train", 1000, 1100),
        ("stalled", 1100, 1102),
        ("restart", 1102, 1103),
        ("restart", 1103, 1136),
        ("train", 1136, NOW),
    ]
