"""No alert holds a program's text, except what the failure catalogue spells out."""

import pytest

from ciuic.config.sections.alerts import Alerts
from ciuic.formats.journal import events as ev
from ciuic.messages import Message, join, restore_codes, with_codes
from ciuic.messages.compose import aside, because
from ciuic.states import Cause, JobState, RunState
from ciuic.supervisor.core.alerting import failures, resuming, warnings
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.alerting.outbox import to_queue
from ciuic.supervisor.core.alerting.quoting import discreet
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.observation import LogLine, QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.verdict import Stop
from tests.supervisor.core.make import NOW, exit_of, history, seen
from tests.supervisor.core.world import alerts_for, small_config, submission_alert

CONFIG = small_config()
CANARY = "Canary1971"
TRACEBACK = (
    "Traceback (most recent call last):",
    '  File "/home/li/train.py", line 12, in step',
    f'    check("{CANARY}")',
    '  File "/venv/lib/python3.11/site-packages/lib.py", line 5, in check',
)
OOM = f"{CANARY} CUDA out of memory. Tried to allocate {CANARY}"


def crash(code: int = 1, kind: str = "", text: str = "", lines: tuple[str, ...] = (CANARY,), **more):
    end = exit_of(1, code, exception_type=kind, exception_text=text, last_lines=lines)
    return seen(exits=(end,), **more)


ENDS = {
    "exception": crash(1, "KeyError", repr(CANARY), TRACEBACK),
    "own class": crash(1, "BadRecord", f"{CANARY}\n{CANARY}"),
    "known": crash(1, "OutOfMemoryError", OOM),
    "printed": crash(1, lines=(*TRACEBACK, f"ValueError: {CANARY}")),
    "no exception": crash(3),
    "not found": crash(127, lines=(f"sh: 1: {CANARY}: not found",)),
    "configuration": crash(78),
    "killed": crash(-9),
    "segfault": crash(-11),
    "log": crash(3, logs=(LogLine(entry="disk-full", text=f"No space left on device: {CANARY}", node="n1"),)),
    "job": seen(job=QueueReading(state=JobState.ENDED_FAILED, job_id="77"), nodes=(), job_output=(CANARY,)),
}


def judged(name: str) -> ev.Judged:
    return judgement(ENDS[name], judge(ENDS[name], history(), CONFIG, NOW))


def alerts_of(failure: ev.Judged) -> list[ev.AlertQueued]:
    rule = Message("policy.config_error")
    paused = Message("request.cancelled_after_failure", by="li", reason=Stop.of(rule, failure.reason).en)
    return [
        failures.failed(history(), CONFIG, failure, "attempt", None, 2),
        failures.stopped(history(), CONFIG, failure, Stop.of(rule, failure.reason)),
        resuming.not_restarted(history(), CONFIG, failure, rule),
        warnings.unknown(history(), failure.reason, 1.0),
        warnings.broken(history(), str.__str__(failure.reason)[:]),
        failures._allocation_over(history(), because(RunState.PAUSED, paused)),
    ]


@pytest.mark.parametrize("name", ENDS)
def test_no_alert_about_a_failure_quotes_the_program(name):
    first, *others = alerts_of(judged(name))
    assert CANARY in first.full_text["en"]
    for alert in (first, *others):
        assert CANARY not in repr(to_queue(alert, CONFIG.alerts.receivers, full_text=False))


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("exception", "exit code 1: KeyError: … at train.py:12 (in the"),
        ("printed", "exit code 1: ValueError: … at train.py:12 (in the"),
        ("own class", "exit code 1: BadRecord: … (in the"),
        ("known", "OutOfMemoryError: CUDA out of memory"),
    ],
)
def test_it_gives_type_place_and_what_the_catalogue_knows(name, expected):
    assert expected in alerts_of(judged(name))[0].text["en"]


@pytest.mark.parametrize(
    "text",
    [
        "Target 1971 is out of bounds",
        "token id 1971 of Canary is out of range",
        "OSError: [Errno 28] No space left on device: 'Canary'",
        "FileNotFoundError: [Errno 2] No such file or directory: '/data/Canary'",
        "ModuleNotFoundError: No module named 'Canary'",
        "dataset 张三 Canary 1971 is corrupt",
    ],
)
def test_what_a_wildcard_matches_is_not_quoted(text):
    assert not any(word in discreet(text) for word in ("1971", "Canary", "张"))


def test_plain_text_is_withheld_wherever_a_message_nests_it():
    title = Message("alert.broken_title")
    nested = aside(title, join([title, Message("warm.error", error=CANARY), CANARY]))
    stored = restore_codes(with_codes({"reason": nested}))["reason"]
    save = ev.SaveFailed(
        attempt=1, generation=1, step=9, cause=Cause.TRACEBACK, reason=f"rank 0: KeyError: {CANARY}"
    )
    built = build_alert(history(), key="k", place="", severity="info", title=stored, lines=[stored, CANARY])
    for alert in (built, *alerts_for(history(save))):
        assert CANARY not in repr([alert.title, alert.text])
    assert "KeyError: …" in alert.text["en"]


def test_slurms_words_stay():
    assert "Invalid account" in submission_alert("Invalid account").text["en"]


def test_one_setting_adds_the_text_and_changes_no_receiver():
    alerts = Alerts.model_validate({"full_text": True})
    assert alerts.receivers == Alerts.model_validate({}).receivers
    queued = to_queue(alerts_of(judged("exception"))[0], alerts.receivers, full_text=alerts.full_text)
    assert all(CANARY in text for text in queued.text.values())
