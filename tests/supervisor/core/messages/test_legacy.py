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
from ciuic.messages import Message, code_of
from ciuic.supervisor.core.detect.divergence import window_of
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages import legacy
from ciuic.supervisor.core.messages.translation import failures_in_chinese, failures_of, translate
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
HOSTILE = {
    "25 clauses": "; ".join(f"rank {rank} differs" for rank in range(26)),
    "5000 clauses": "x; " * 5000,
    "empty clauses": "; " * 5000,
    "megabyte": "e" * 1_000_000,
    "nested": "left alone: " * 5000,
    "nested clauses": "left alone: a; " * 5000,
    "backtracking": "a=" * 50_000,
    "brackets": "still pending when the time was up (" + "). " * 5000,
}


@pytest.mark.parametrize("name", HOSTILE)
def test_pattern_matching_is_bounded_and_drops_no_text(name, monkeypatch):
    sizes, match = [], legacy._match
    monkeypatch.setattr(legacy, "_match", lambda text: sizes.append(len(text)) or match(text))
    reason = f"cannot be read: {HOSTILE[name]} END"
    chinese = translate(reason, "zh")
    assert chinese.startswith("无法读取：")
    assert chinese.endswith(reason[1000:] or f"{HOSTILE[name]} END")
    assert len(sizes) <= 100
    sizes.clear()
    journal = events(failure(reason=reason), ev.StateChanged(state="failed", reason=f"paused; {reason}"))
    assert "状态：已失败：已暂停" in story(journal, "zh")[1]
    assert len(sizes) <= 100 * len(journal)
    assert max(sizes) <= 1000


def test_known_clauses_around_25_unknown_ones_are_translated():
    middle = HOSTILE["25 clauses"]
    assert (
        translate(f"paused by li; {middle}; there is no checkpoint", "zh")
        == f"被 li 暂停；{middle}；还没有检查点"
    )


def test_a_long_old_failure_is_kept_whole_where_it_is_quoted():
    what = "failed with exit code 1: " + "x; " * 5000
    old = failure(reason=f"rank 1 on n1 {what}", limits={"what": what, "phase": "forward"})
    quoted = translate(f"training was refused: {old.reason}", "zh", failures_in_chinese([old]))
    assert quoted.startswith("训练程序拒绝启动：")
    assert quoted.count("x") >= 5000


def test_a_new_message_translates_the_old_failure_that_it_quotes():
    old = failure(verdict="node-lost", reason="lost n1: its agent is dead", limits={"dead": True})
    waiting = Message("policy.backoff", reason=old.reason)
    assert (
        translate(waiting, "zh", failures_of(history(old)))
        == "重启前先等待：节点 n1 的代理进程已死，第 7 步之后"
    )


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
        assert fact in translate(recorded.reason, "zh")
