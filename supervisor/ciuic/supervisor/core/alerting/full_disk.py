"""Alerts while the run directory cannot be written, and the all-clear."""

from ciuic.formats.journal.events import AlertQueued
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.states import VerdictKind
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.alerting.failures import completed
from ciuic.supervisor.core.messages.failures import title
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.verdict import Verdict

_KEY = "storage:"  # the time at which it began follows


def open_key(history: History) -> str:
    """The key of the alert that still lacks its all-clear; empty if there is none."""
    return min((key for key in history.open_keys if key.startswith(_KEY)), default="")


def unwritable(history: History, problem: str, path: str, now: float) -> AlertQueued:
    """Once, however often the disk fills up before the all-clear."""
    return build_alert(
        history,
        key=open_key(history) or f"{_KEY}{int(now)}",
        severity="critical",
        title=problem,
        lines=[Message("disk.consequence", path=path), Message("disk.advice")],
    )


def ended(
    history: History, observation: Observation, verdict: Verdict, problem: str, now: float
) -> AlertQueued | None:
    """The run has failed or completed, and that cannot be recorded; None while it goes on."""
    if verdict.kind is VerdictKind.COMPLETED:
        return completed(history, verdict.step, now)
    if not verdict.failed:
        return None
    failure = judgement(observation, verdict)
    return build_alert(
        history,
        key=f"storage-down:{failure.attempt}.{failure.generation}",
        severity="critical",
        title=Message("disk.down_title", failure=title(failure)),
        lines=[failure.reason, Message("disk.down", problem=problem), Message("disk.advice")],
    )


def writable(history: History) -> AlertQueued:
    """The all-clear after `unwritable`."""
    key = open_key(history)
    return build_alert(
        history,
        key=f"writable:{key.removeprefix(_KEY)}",
        ends=key,
        severity="info",
        answers="critical",
        title=Message("disk.writable_title"),
        lines=[Message("disk.writable")],
    )
