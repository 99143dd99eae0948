"""When a copy is due and when people are told: pure."""

from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.history import History
from ciuic.messages import Message, localize
from ciuic.replicas.report import Report
from ciuic.replicas.store import Trouble
from ciuic.replicas.target import Kind
from ciuic.states import JobState, RunState, VerdictKind
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.actions import Tell
from ciuic.supervisor.core.model.observation import CheckpointReading, Observation, QueueReading, ResumeFacts
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy import replication
from ciuic.supervisor.core.policy.case import DecisionInput
from tests.supervisor.runs import config_of

LABELS = {"labels": {"ciuic.io/checkpoint-path": "s3://bucket/x"}}
NOW = 10_000.0
DONE = Report(where="s3://bucket/x/t/", newest=(20, 1, 1), copied_at=NOW - 60)


def case(
    report: Report | None, *, step: int = 20, now: float = NOW, state=RunState.RUNNING, **mirror
) -> DecisionInput:
    checkpoint = CheckpointReading(step=step, attempt=1, generation=1, path="")
    found = Observation(
        attempt=1,
        generation=1,
        job=QueueReading(state=JobState.RUNNING),
        checkpoint=checkpoint if step else None,
        copies={} if report is None else {Kind.MIRROR: report},
    )
    return DecisionInput(
        history=History(run="t-1", state=state, state_at=NOW - 100),
        observation=found,
        verdict=Verdict(kind=VerdictKind.HEALTHY, reason=""),
        config=config_of(metadata=LABELS, mirror=mirror),
        now=now,
    )


def alerts(now: DecisionInput):
    return (*now.alert(replication.behind(now)), *replication.all_clears(now))


@pytest.mark.parametrize(
    ("report", "step", "settings", "expected"),
    [
        (None, 0, {}, False),  # nothing to copy
        (None, 10, {}, True),  # nothing copied yet
        (DONE, 20, {}, False),
        (DONE, 30, {}, True),
        (DONE, 10, {}, True),  # rolled back: what is there does not count any more
        (DONE, 30, {"period_minutes": 2.0}, False),
        (DONE, 30, {"period_minutes": 0.5}, True),
        (replace(DONE, copied_at=NOW + 500), 30, {"period_minutes": 2.0}, True),  # the clock was set back
        (replace(DONE, tries=1, tried_at=NOW - 4), 30, {}, False),
        (replace(DONE, tries=1, tried_at=NOW - 6), 30, {}, True),
        (replace(DONE, tries=50, tried_at=NOW - 590), 30, {}, False),
        (replace(DONE, tries=50, tried_at=NOW - 601), 30, {}, True),
    ],
)
def test_due(report, step, settings, expected) -> None:
    assert replication.due(case(report, step=step, **settings)) == ((Kind.MIRROR,) if expected else ())


def test_a_run_that_is_over_waits_for_its_last_copy_but_not_for_ever() -> None:
    over = case(DONE, step=30, state=RunState.COMPLETED, period_minutes=600.0)
    assert replication.due(over) == (Kind.MIRROR,)
    assert replication.pending(over)
    assert not replication.pending(replace(over, now=NOW + replication.LINGER_S))
    assert not replication.pending(case(DONE, step=20, state=RunState.COMPLETED))


def test_told_once_with_its_cause_and_again_when_it_is_over() -> None:
    behind = replace(
        DONE,
        behind_since=NOW,
        trouble=Trouble.TIMEOUT,
        text="s3://bucket/x/t/: no answer within the time limit",
    )
    early = case(behind, step=30, now=NOW + 60)
    assert alerts(early) == ()
    late = case(behind, step=30, now=NOW + 31 * 60)
    (told,) = alerts(late)
    assert isinstance(told, Tell)
    assert told.alert.severity == "info"
    assert "太慢，超过时限" in told.alert.text["zh"]
    assert "no answer within the time limit" in told.alert.text["en"]
    assert "The newest there is step 20" in told.alert.text["en"]
    known = replace(late, history=replace(late.history, open_keys=frozenset({told.alert.key})))
    assert alerts(known) == ()
    back = replace(DONE, newest=(30, 1, 1), was_behind_since=NOW)
    over = case(back, step=30, now=NOW + 40 * 60)
    assert alerts(over) == ()  # nobody was told that it was behind
    over = replace(over, history=known.history)
    (clear,) = alerts(over)
    assert "caught up" in clear.alert.text["en"]
    keys = frozenset({told.alert.key, clear.alert.key})
    assert alerts(replace(over, history=replace(over.history, open_keys=keys))) == ()


@pytest.mark.parametrize("trouble", [item for item in Trouble if item is not Trouble.BEHIND])
def test_each_trouble_of_a_place_is_told_in_words(trouble) -> None:
    behind = replace(DONE, behind_since=NOW, trouble=trouble, text="what it said")
    (told,) = alerts(case(behind, step=30, now=NOW + 3600))
    for language in ("zh", "en"):
        words = localize(label("trouble", trouble), language)
        assert words in told.alert.text[language]
        assert "what it said" in told.alert.text[language]
    assert localize(label("trouble", trouble), "zh") != trouble


def test_a_checkpoint_that_the_script_has_deleted_is_not_behind() -> None:
    late = case(replace(DONE, behind_since=NOW, trouble=Trouble.SOURCE), step=30, now=NOW + 3600)
    seen = replace(late.observation, resume=ResumeFacts())
    assert alerts(replace(late, observation=seen))
    assert not alerts(replace(late, observation=replace(seen, checkpoint=None)))


def test_a_place_that_is_only_slow_is_told_as_that() -> None:
    (told,) = alerts(case(replace(DONE, behind_since=NOW), step=30, now=NOW + 3600))
    assert Message("label.trouble_behind") in told.alert.text["en"]
    assert isinstance(told.alert, ev.AlertQueued)
