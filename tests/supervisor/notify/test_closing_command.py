"""Every message ends with a command."""

import shlex

import pytest

from ciuic.config.sections.alerts import WeCom
from ciuic.formats.journal.events import AlertQueued
from ciuic.formats.journal.outbox import AlertState
from ciuic.states import RunState
from ciuic.supervisor.core.alerting.outbox import Waiting, next_delivery
from ciuic.supervisor.core.policy.commands.sigterm import paused_alert
from ciuic.supervisor.notify.http import AlertText
from ciuic.supervisor.notify.webhooks import webhook_for
from tests.supervisor.core.make import history

ROOT = "/shared/my runs/it's"


def box(run: str, *keys: str, severity="warning", text="x", state=RunState.RUNNING) -> Waiting:
    words = {"zh": text}
    alerts = (
        AlertQueued(id=key, key=key, severity=severity, title={"zh": key * 9}, text=words) for key in keys
    )
    states = tuple(AlertState(alert=alert, queued_at=1.0, tries=1) for alert in alerts)
    return Waiting(run=run, state=state, alerts=states, root=ROOT, state_at=2.0)


def closing(*boxes: Waiting) -> list[str]:
    text = next_delivery(boxes, (), WeCom(keyword="训练"), 100.0).text
    assert len(text.encode()) <= 2048
    words = shlex.split(text.splitlines()[-1])
    assert (words[0], words[-2:]) == ("ciuic", ["--root", ROOT])
    return words[1:-2]


@pytest.mark.parametrize(
    ("key", "severity", "state", "verb"),
    [
        ("failure:crash", "warning", RunState.RUNNING, "explain"),
        ("failure:preempted", "info", RunState.RUNNING, "explain"),
        ("stopped:1.1", "critical", RunState.FAILED, "explain"),
        ("recovered:1.2", "info", RunState.RUNNING, "status"),
        ("completed", "info", RunState.COMPLETED, "status"),
        ("paused:1", "info", RunState.PAUSED, "resume"),
        ("paused:1", "info", RunState.RUNNING, "explain"),  # resumed since
        ("paused:1", "warning", RunState.PAUSED, "resume"),  # its allocation is over
        ("cancelled:1", "warning", RunState.CANCELLED, "resume"),
        ("cancelled:1", "info", RunState.CANCELLED, "status"),  # on request
        ("digest:2026-01-01", "info", RunState.RUNNING, "status"),
    ],
)
@pytest.mark.parametrize("text", ["x", "长" * 2000], ids=["short", "long"])
def test_one_alert(key: str, severity: str, state: RunState, verb: str, text: str) -> None:
    assert closing(box("r", key, severity=severity, state=state, text=text)) == [verb, "r"]


def test_a_run_that_its_platform_may_continue_is_not_to_be_resumed() -> None:
    state = AlertState(alert=paused_alert(history(), "SIGTERM"), queued_at=1.0, tries=1)
    assert closing(Waiting(run="r", state=RunState.PAUSED, alerts=(state,), root=ROOT)) == ["status", "r"]


def test_grouped_alerts() -> None:
    assert closing(box("r", *(f"key-{n}" for n in range(99)), text="长" * 2000)) == ["explain", "r"]
    assert closing(*(box(f"r{n}", "failure:crash") for n in range(99))) == ["status"]
    assert closing(*(box(f"r{n}", "digest:1", text="长" * 99) for n in range(99))) == ["status"]


def test_it_survives_when_disarmed_mentions_lengthen_the_text(robot) -> None:
    receiver = WeCom(base_url=robot.url)
    text = next_delivery([box("r", "failure:crash", text="@all " * 400)], (), receiver, 100.0).text
    assert webhook_for(receiver, {"CIUIC_WECOM_KEY": robot.key}).send(AlertText(text=text)).delivered
    assert shlex.split(robot.texts()[0].splitlines()[-1]) == ["ciuic", "explain", "r", "--root", ROOT]
