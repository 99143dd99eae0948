"""Retries back off and throttle nothing, and a delayed message ends with the run's present state."""

from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.view.status import held_back
from tests.supervisor.notify.test_dispatcher import Office, _alert, _bodies
from tests.webhook_server import Answer


@pytest.fixture
def office(root, robot):
    made = Office(root, robot)
    made.book.append(ev.StateChanged(state="running", reason=""))
    yield made
    made.close()


def queue(office, *keys: str) -> None:
    for key in keys:
        office.book.append(_alert(key, "warning"))


def restart(office) -> None:
    office.book.close()
    office.open()


def throttle(office) -> None:
    for number in range(8):
        queue(office, str(number))
        office.go(5)


@pytest.mark.parametrize(("answer", "wait_s"), [(Answer(status=503), 2), (Answer(errcode=45009), 60)])
def test_a_failure_journalled_after_the_clock_was_read_is_not_retried_at_once(office, answer, wait_s):
    office.robot.script(answer)
    queue(office, "a")
    office.go()
    office.go(-0.01)
    office.go(wait_s - 0.1)
    assert office.robot.requests == 1
    office.go(0.2)
    assert office.robot.requests == 2


def test_a_clock_set_back_by_an_hour_does_not_delay_a_retry(office):
    office.robot.script(Answer(status=503))
    queue(office, "a")
    office.go()
    office.go(-3600)
    assert not office.book.history.outbox


@pytest.mark.parametrize("restarted", [False, True])
def test_failed_tries_do_not_throttle(office, restarted):
    office.robot.script(*[Answer(status=503)] * 12)
    queue(office, "a")
    for _ in range(13):
        office.go(61)
    if restarted:
        restart(office)
    queue(office, "b")
    assert held_back(office.book.history, office.receivers, office.now + 5) is None
    office.go(5)
    assert _bodies(office.robot)[1:] == ["消息 b"]


@pytest.mark.parametrize("restarted", [False, True])
def test_throttled_alerts_are_one_message_that_ends_with_the_state(office, restarted):
    throttle(office)
    if restarted:
        restart(office)
    queue(office, "recovered:1.2", "failure:hang")
    office.book.append(ev.StateChanged(state="recovering", reason=""))
    office.go(5)
    assert office.robot.requests == 8
    office.go(60)
    assert _bodies(office.robot)[8:] == [
        "消息 failure:hang\n\n另有 1 条：\n- 消息 recovered:1.2\n现在：恢复中"
    ]


def test_what_waited_for_a_retry_is_one_message_and_a_long_text_keeps_the_state(office):
    office.robot.script(Answer(status=503))
    queue(office, "a")
    office.go()
    office.book.append(replace(_alert("b", "info"), text={"zh": "长" * 2000}))
    office.go(3)
    assert not office.book.history.outbox
    assert _bodies(office.robot)[0].endswith("- 消息 a\n现在：训练中")


def test_a_recovery_is_not_announced_while_the_run_is_down(office):
    queue(office, "recovered:1.2")
    office.now += 1
    office.book.append(ev.StateChanged(state="recovering", reason=""))
    office.go()
    assert _bodies(office.robot)[0].splitlines()[0].endswith("现在：恢复中")


def test_a_stalled_or_suspended_run_is_not_called_running(office):
    throttle(office)
    office.book.append(ev.AttemptIntended(attempt=1, tag="", reason=""))
    stall = ev.Noticed(
        attempt=1,
        generation=1,
        verdict=VerdictKind.STALLED,
        cause=Cause.HANG,
        reason="",
        step=1,
        signature="",
    )
    for event, state in ((stall, "停滞"), (ev.JobSuspended(attempt=1, since_s=0.0), "作业已被 Slurm 挂起")):
        office.book.append(event)
        queue(office, state)
        office.go(61)
        assert _bodies(office.robot)[-1].endswith(f"现在：{state}")
