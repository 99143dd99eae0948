"""Alerts about Slurm, storage, replication, step time and the supervisor itself."""

from contract.copies.report import Report
from contract.copies.store import Trouble
from contract.copies.target import Kind
from contract.journaling._events import AlertQueued, NodeLeftOut, SaveFailed
from contract.journaling.history import History, Notice
from contract.messages import Message
from contract.messages.compose import aside, public
from contract.protocol._non_finite import WEIGHTS
from contract.slurm_reasons import never_clears, remedy, subject_of
from contract.states import JobState, VerdictKind
from supervisor.core.alerting.alert import advice, build_alert
from supervisor.core.detect._non_finite import KEY
from supervisor.core.messages._labels import label
from supervisor.core.messages.snapshots import degradation
from supervisor.core.messages.truncate import duration, one_line
from supervisor.core.model._snapshots import Degraded

SNAPSHOTS_OFF = "snapshots:off"


def noticed(history: History, notice: Notice) -> AlertQueued:
    """Training goes on; people should know. Once a notice."""
    seen = notice.seen
    goes_on = "numerics.goes_on" if seen.limits.get(KEY) == WEIGHTS else "alert.training_continues"
    return build_alert(
        history,
        key=notice.key,
        place=f"s{seen.step}",
        title=Message("completion.lingering_title")
        if seen.limits.get("lingers")
        else label("cause", seen.cause),
        lines=[
            seen.reason,
            "" if seen.verdict == VerdictKind.SILENT else Message(goes_on),
            Message("alert.fix", fix=advice(seen)),
        ],
    )


def notice_over(history: History, notice: Notice) -> AlertQueued:
    """The all-clear after `noticed`."""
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


def saves_failing(history: History, failure: SaveFailed) -> AlertQueued:
    """Training goes on and nothing of it can be kept."""
    newest = history.newest_checkpoint
    reason = one_line(failure.reason, 500)
    return build_alert(
        history,
        key=saves_failing_key(history),
        place=f"a{failure.attempt:04d}-g{failure.generation:04d}",
        severity="critical",
        title=Message("alert.save_failed_title", cause=label("cause", failure.cause)),
        lines=[
            Message("alert.save_failed", step=failure.step, reason=reason),
            Message("alert.unsaved_since", step=newest.step) if newest else Message("alert.nothing_saved"),
            Message("alert.fix", fix=label("savefix", failure.cause)),
        ],
    )


def saves_again(history: History) -> AlertQueued:
    """The all-clear after `saves_failing`."""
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


def left_out(history: History, found: NodeLeftOut, *, replaced: bool = True) -> AlertQueued:
    """A node that is not fit. `replaced`: the run goes on without it."""
    reason = one_line(found.reason, 500)
    return build_alert(
        history,
        key=f"left-out:{found.attempt}:{found.node}",
        place=f"a{found.attempt:04d}-{found.node}",
        title=Message("alert.unhealthy_title", node=found.node),
        lines=[
            Message("event.node_excluded", node=found.node, reason=reason) if replaced else public(reason),
            Message("alert.unhealthy_advice") if replaced else Message("platform.unhealthy", node=found.node),
        ],
    )


def queue_key(history: History) -> str:
    """One key an episode: the time since which it is silent; the attempt, where it answers and knows nothing."""
    number = history.newest.number if history.newest else 0
    return f"queue:{int(history.queue_silent[0])}" if history.queue_silent else f"queue:a{number:04d}"


def queue_silent(history: History, reason: str, lasted_s: float) -> AlertQueued:
    """The queue does not answer; training may go on undisturbed."""
    key = queue_key(history)
    return build_alert(
        history,
        key=key,
        place=key.removeprefix("queue:"),
        title=Message("alert.slurm_down_title"),
        lines=[Message("alert.slurm_down", seconds=lasted_s, reason=one_line(reason, 400))],
    )


def queue_answers(history: History, key: str) -> AlertQueued:
    """The all-clear after the `queue_silent` with this key."""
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


def held(history: History, attempt: int, reason: str) -> AlertQueued:
    """A job that will not start by itself."""
    code = "limits.never_starts" if never_clears(reason) else "alert.held"
    return build_alert(
        history,
        key=held_key(attempt),
        place=f"a{attempt:04d}-r{len(history.faults)}",
        title=Message("alert.held_title"),
        lines=[Message(code, reason=one_line(reason, 400), advice=remedy(subject_of(reason)))],
        asks=True,
    )


def suspended(history: History, attempt: int, reason: str) -> AlertQueued:
    """A suspension that lasts; `released` ends it."""
    return build_alert(
        history,
        key=held_key(attempt),
        place=f"a{attempt:04d}-r{len(history.faults)}-suspended",
        title=Message("interruptions.suspended_title"),
        lines=[reason, Message("alert.no_action_needed")],
    )


def released(history: History, attempt: int, state: JobState) -> AlertQueued:
    """The all-clear after `held`."""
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


def cannot_submit(history: History, attempt: int, tries: int, reason: str) -> AlertQueued:
    """Still trying."""
    return build_alert(
        history,
        key=f"submit:{attempt}",
        place=f"a{attempt:04d}-r{len(history.faults)}",
        title=Message("alert.submit_failed_title"),
        lines=[Message("alert.submit_failed", count=tries, reason=one_line(reason, 600))],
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


def copy_behind(history: History, kind: Kind, report: Report, now: float) -> AlertQueued:
    """Training goes on, but its newest checkpoint is at one place only."""
    waited = now - report.behind_since
    trouble = report.trouble or Trouble.BEHIND
    said = one_line(report.text, 500)
    return build_alert(
        history,
        key=copy_key(kind, report.behind_since),
        place=f"{int(report.behind_since)}-r{len(history.faults)}",
        severity="info",
        title=Message("alert.replica_behind_title", replica=label("replica", kind)),
        lines=[
            Message(
                "alert.replica_behind",
                destination=report.where or label("replica", kind),
                time=duration(waited),
            ),
            Message("alert.replica_cause", cause=aside(label("trouble", trouble), said)),
            Message("alert.replica_retry", newest=_copied(report)),
        ],
    )


def copy_back(history: History, kind: Kind, report: Report) -> AlertQueued:
    """The all-clear after `copy_behind`."""
    return build_alert(
        history,
        key=f"copy-back:{kind}:{int(report.was_behind_since)}",
        ends=copy_key(kind, report.was_behind_since),
        place=str(int(report.was_behind_since)),
        severity="info",
        title=Message("alert.replica_current_title", replica=label("replica", kind)),
        lines=[aside(_copied(report), public(report.where))],
    )


def _copied(report: Report) -> str:
    if report.newest is None:
        return Message("alert.replica_empty")
    return Message("alert.replica_newest", step=report.newest[0])


def flooded(history: History, attempt: int, description: str) -> AlertQueued:
    """Once an attempt."""
    return build_alert(
        history,
        key=f"output:{attempt}",
        title=Message("output.title"),
        lines=[description, Message("output.advice", run=history.run)],
    )


def _unwatched(history: History, description: str) -> AlertQueued:
    """Once a generation."""
    attempt, generation = history.at
    return build_alert(
        history,
        key=f"unwatched:{attempt}:{generation}",
        title=Message("detect.unwatched_title"),
        lines=[description, Message("detect.unwatched_advice", run=history.run)],
    )


def snapshots_off(history: History, found: Degraded) -> AlertQueued:
    """Once for all nodes and generations."""
    return build_alert(
        history,
        key=SNAPSHOTS_OFF,
        place="a{:04d}-g{:04d}".format(*history.at),
        title=Message("recovery.off_title"),
        lines=[degradation(found.mode, found.nodes, found.reason), Message("recovery.off_advice")],
    )


def snapshots_local(history: History, found: Degraded) -> AlertQueued:
    """Once an attempt: its memory limits do not change."""
    return build_alert(
        history,
        key=f"snapshots:local:{history.at[0]}",
        title=Message("recovery.local_title"),
        lines=[degradation(found.mode, found.nodes, found.reason), Message("recovery.local_advice")],
    )


def snapshots_on(history: History) -> AlertQueued:
    """The all-clear after `snapshots_off`."""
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
