"""Journals and agents of release 0.1.0 have no codes: they still display, and the logic still understands them."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.messages import Message, code_of, localize
from ciuic.supervisor.core.detect.divergence import window_of
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.actions import Tell
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy.budget import stop_reason
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.observed_events import recovered
from ciuic.supervisor.view.replay import replay
from ciuic.supervisor.view.timeline import story
from tests.codes import has
from tests.supervisor.core.make import NOW, events, exit_of, failure, history, node, seen, worker
from tests.supervisor.core.world import small_config

RELEASED = Path(__file__).parents[3] / "data/written-before/0.1.0"


def test_a_reason_without_a_code_is_shown_as_stored_within_the_chinese_sentence():
    journal = JournalReader(RELEASED / "journal.jsonl").new()
    [old] = [event.body.reason for event in journal if type(event.body) is ev.Judged]
    assert not code_of(old)
    assert any(old in line for line in story(journal, "zh"))
    assert localize(Message("policy.backoff", reason=old), "zh") == f"重启前先等待：{old}"


def test_replay_of_a_released_journal_ignores_rewording():
    journal = [
        replace(event, body=replace(event.body, reason="other wording"))
        if isinstance(event.body, ev.Judged)
        else event
        for event in JournalReader(RELEASED / "journal.jsonl").new()
    ]
    found = replay(journal, read_resolved(RELEASED / "run.toml"))
    assert any(item.recorded.reason != item.again.reason for item in found)
    assert all(item.same for item in found)
    assert all(item.recorded.signature == item.again.signature for item in found)
    assert all(item.facts()["again"]["reason_code"] for item in found)


def crash():
    ended = exit_of(1, 1, exception_type="RuntimeError", exception_text="bug")
    observation = seen(node(0), node(1, worker(1, exit_code=1, exit_age_s=2.0)), exits=(ended,))
    return observation, judge(observation, history(), small_config(), NOW)


def test_old_and_new_records_of_one_failure_share_the_restart_budget():
    new, policy = judgement(*crash()), small_config().supervisor
    old = failure(step=new.step)
    assert old.reason != new.reason
    assert stop_reason(history(new), new, policy) is None
    assert has(stop_reason(history(old, new), new, policy).en, "policy.repeated", count=2)


def test_an_alert_sent_before_the_upgrade_is_not_repeated():
    sent = ev.AlertQueued(id="a", key="failure:traceback", severity="warning", title={}, text={"en": "old"})
    for past, alerts in ((history(failure()), 1), (history(failure(), sent), 0)):
        assert sum(isinstance(item, Tell) for item in decide(past, *crash(), small_config(), NOW)) == alerts


@pytest.mark.parametrize(
    ("reason", "resumed"),
    [
        ("resumed by li", True),
        (Message.stored("reworded", "request.resumed_by", {"by": "li"}), True),
        (Message.stored("resumed by chance", "policy.attempt_ended", {}), False),
    ],
)
def test_a_resume_is_recognised_by_its_code_or_by_its_released_text(reason, resumed):
    [event] = events(ev.AttemptIntended(attempt=2, tag="t", reason=reason))
    past = fold([decode(encode(replace(event, time=NOW - 5)))], history(failure()))
    back = recovered(past, seen(node(0, attempt=2), node(1, attempt=2), attempt=2), NOW)
    assert (back.restart_s == 5) == resumed


def test_the_samples_to_skip_come_from_fields_or_from_released_text():
    assert window_of(failure(reason="reworded", limits={"first_sample": 8, "end_sample": 16})) == (8, 16)
    assert window_of(failure(reason="loss 9 for 5 steps, sampler positions [8, 16)")) == (8, 16)


def test_a_recorded_crash_is_fully_described_in_chinese():
    line = encode(events(judgement(*crash()))[0])
    recorded = decode(line).body
    assert json.loads(line)["reason_code"] == code_of(recorded.reason) == "detect.crashed"
    for fact in (
        "rank 1",
        "节点 n1",
        "异常退出",
        "退出码 1",
        "RuntimeError: bug",
        "前向",
        f"第 {recorded.step} 步",
    ):
        assert fact in localize(recorded.reason, "zh")
