"""The all-clears of conditions, and alerts about the supervision itself."""

from ciuic.formats.journal.events import AlertQueued
from ciuic.formats.journal.history import History, Notice
from ciuic.messages import Message
from ciuic.messages.compose import aside, public
from ciuic.replicas.report import Report
from ciuic.replicas.target import Kind
from ciuic.states import JobState
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import duration, one_line
from ciuic.supervisor.core.model.condition import Condition

SNAPSHOTS_OFF = "snapshots:off"


def unwritable(problem: str) -> Condition:
    reason, advice = Message("disk.status", problem=problem), Message("disk.advice")
    return Condition(kind="disk_unwritable", reason=reason, advice=advice, severity="critical")


def notice_over(history: History, notice: Notice) -> AlertQueued:
    """The all-clear after a notice."""
    assert notice.over is not None
    seen, over = notice.seen, notice.over
    lasted = max(0.0, (notice.over_at or notice.at) - notice.at)
    return build_alert(
        history,
        key=notice.over_key,
        ends=notice.key,
        place=f"s{over.step}",
        severity="info",
        title=Message("alert.resolved_title", cause=label("cause", seen.cause)),
        lines=[
            Message("signals.resolved", time=duration(lasted), reason=over.reason)
            if over.step < 0
            else Message("alert.resolved", step=over.step, time=duration(lasted), reason=over.reason)
        ],
    )


def unknown_key(history: History) -> str:
    """One key an episode: the time since which the run is shown as it is."""
    return f"unknown:{int(history.state_at)}"


def unknown(history: History, reason: str, lasted_s: float) -> AlertQueued:
    """Nothing can be seen, and nothing is done."""
    return build_alert(
        history,
        key=unknown_key(history),
        place=str(int(history.state_at)),
        title=Message("alert.unknown_title"),
        lines=[
            Message("alert.unknown", seconds=lasted_s, reason=one_line(reason, 600)),
            Message("alert.unknown_advice"),
        ],
        asks=True,
    )


def seen_again(history: History, reason: str) -> AlertQueued:
    """The all-clear after `unknown`."""
    return build_alert(
        history,
        key=f"seen:{int(history.state_at)}",
        ends=unknown_key(history),
        place=str(int(history.state_at)),
        severity="info",
        answers="warning",
        title=Message("alert.observable_title"),
        lines=[Message("alert.observable", reason=one_line(reason, 600))],
    )


def saves_failing_key(history: History) -> str:
    """One key an episode."""
    return f"saves:{int(history.saves_failing_since)}"


def saves_again(history: History) -> AlertQueued:
    """The all-clear after saves that failed."""
    step = history.newest_checkpoint.step if history.newest_checkpoint else 0
    return build_alert(
        history,
        key=f"saved:{int(history.saves_failing_since)}",
        ends=saves_failing_key(history),
        place=f"s{step}",
        severity="info",
        title=Message("alert.saved_title"),
        lines=[Message("alert.saved", step=step)],
    )


def queue_answers(history: History, key: str) -> AlertQueued:
    """The all-clear after Slurm's silence with this key."""
    since = key.removeprefix("queue:")
    return build_alert(
        history,
        key=f"queue-back:{since}",
        ends=key,
        place=since,
        severity="info",
        answers="warning",
        title=Message("alert.slurm_back_title"),
        lines=[Message("alert.slurm_back")],
    )


def held_key(attempt: int) -> str:
    """One key a job."""
    return f"held:{attempt}"


def released(history: History, attempt: int, state: JobState) -> AlertQueued:
    """The all-clear after a held or suspended job."""
    runs = state is not JobState.PENDING
    return build_alert(
        history,
        key=f"released:{attempt}",
        ends=held_key(attempt),
        place=f"a{attempt:04d}-r{len(history.faults)}",
        severity="info",
        answers="warning",
        title=Message("alert.released_title"),
        lines=[Message("alert.released_running") if runs else Message("alert.released_pending")],
    )


def will_not_end(history: History, attempt: int, stage: str, waited_s: float) -> AlertQueued:
    """A job that was told to end and is still there. `stage`: forced, or stuck."""
    stuck = stage == "stuck"
    return build_alert(
        history,
        key=f"{stage}:{attempt}",
        place=f"a{attempt:04d}",
        severity="critical" if stuck else "warning",
        title=Message("alert.stuck_title"),
        lines=[Message("alert.stuck" if stuck else "alert.forced", seconds=waited_s)],
    )


def copy_key(kind: Kind, behind_since: float) -> str:
    """One key an episode: the time since which the copy is behind."""
    return f"copy:{kind}:{int(behind_since)}"


def copy_back(history: History, kind: Kind, report: Report) -> AlertQueued:
    """The all-clear after a replica was behind."""
    return build_alert(
        history,
        key=f"copy-back:{kind}:{int(report.was_behind_since)}",
        ends=copy_key(kind, report.was_behind_since),
        place=str(int(report.was_behind_since)),
        severity="info",
        title=Message("alert.replica_current_title", replica=label("replica", kind)),
        lines=[aside(copied(report), public(report.where))],
    )


def copied(report: Report) -> str:
    if report.newest is None:
        return Message("alert.replica_empty")
    return Message("alert.replica_newest", step=report.newest[0])


def snapshots_on(history: History) -> AlertQueued:
    """The all-clear after snapshots were off."""
    return build_alert(
        history,
        key="snapshots:on",
        ends=SNAPSHOTS_OFF,
        place="a{:04d}-g{:04d}".format(*history.at),
        severity="info",
        answers="warning",
        title=Message("recovery.on_title"),
        lines=[],
    )


def broken(history: History, what: str) -> AlertQueued | None:
    """The supervision of this run fails again and again; None when that was told."""
    found = build_alert(
        history,
        key="broken",
        place=f"n{len(history.faults)}",
        severity="critical",
        title=Message("alert.broken_title"),
        lines=[Message("alert.broken", error=one_line(what, 800)), Message("alert.broken_advice")],
    )
    return None if found.key in history.open_keys else found
