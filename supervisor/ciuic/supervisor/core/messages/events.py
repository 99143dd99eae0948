"""Journal events as messages."""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.events import ColdRestart, Finding
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.live_settings import told
from ciuic.messages import Message, join, localize
from ciuic.messages.compose import aside, because, bilingual
from ciuic.states import Cause
from ciuic.supervisor.core.messages.batches import batch_line
from ciuic.supervisor.core.messages.checks import event_line
from ciuic.supervisor.core.messages.labels import cause_label, label
from ciuic.supervisor.core.messages.ranks import some_ranks, suspicion
from ciuic.supervisor.core.messages.snapshots import restart_kind, source


def user(name: str) -> str:
    """Who made a request."""
    return name or Message("phrase.user")


def summary(digest: Mapping[str, str]) -> str:
    """The summary of a dump or profile, which the journal stores in both languages."""
    return bilingual(digest.get("en", ""), digest.get("zh", ""))


def _created(body: ev.RunCreated) -> str:
    if body.target_steps:
        return Message("event.created_steps", run=body.run, count=body.target_steps)
    if not body.target_tokens:
        return Message("signals.created", run=body.run)
    return Message("event.created_tokens", run=body.run, count=body.target_tokens)


def _submitting(body: ev.AttemptIntended) -> str:
    excluded = Message("event.excluding", nodes=", ".join(body.exclude)) if body.exclude else ""
    return join([because(Message("event.submitting", attempt=body.attempt), body.reason), excluded])


def _submitted(body: ev.AttemptSubmitted) -> str:
    adopted = Message("event.adopted") if body.adopted else ""
    return aside(Message("event.submitted", attempt=body.attempt, job=body.job_id), adopted)


def _rejected(body: ev.SubmitFailed) -> str:
    final = Message("event.no_retry") if body.permanent else ""
    return aside(Message("event.rejected", attempt=body.attempt, reason=body.reason), final)


def _restart(body: ev.GenerationIntended) -> str:
    restart = Message("event.restart", generation=body.generation, nodes=", ".join(body.members))
    return join([aside(restart, body.reason), body.reduced])


def _started(body: ev.GenerationWent) -> str:
    started = Message("event.started", **vars(body), nodes=", ".join(body.members))
    return join([started, restart_kind(body.warm, "")])


def _resumed(body: ev.GenerationResumed) -> str:
    if not body.exact:
        return Message("signals.first_logged", **vars(body))
    code = "event.resumed" if body.step else "event.fresh_start"
    return join([Message(code, **vars(body)), source(body.tier, body.fallback, body.restored_from)], "comma")


def _checkpoint(body: ev.CheckpointSeen) -> str:
    if body.flushed:
        return Message("recovery.flushed", step=body.step)
    return Message("event.checkpoint" if body.step_known else "signals.checkpoint_event", **vars(body))


def _recovered(body: ev.Recovered) -> str:
    unknown = "signals.recovered" if body.step > 0 else "event.recovered_unreported"
    return Message(
        "event.recovered" if body.repeated_known else unknown, **vars(body), count=body.repeated_steps
    )


def other_waits(queue_s: float, suspended_s: float) -> str:
    """The time of a recovery that is not part of its restart; "" if there is none."""
    queued = Message("timeline.also_queued", seconds=queue_s) if queue_s else ""
    suspended = Message("timeline.also_suspended", seconds=suspended_s) if suspended_s else ""
    return join([queued, suspended], "comma")


def _judged(body: ev.Judged) -> str:
    verdict, cause = label("verdict", body.verdict), _cause(body.cause, body.entry)
    reason = join([body.reason, batch_line(body)])
    if (shared := localize(cause, "zh")) == localize(verdict, "zh"):  # Chinese has one word for both
        what = bilingual(f"{verdict} ({cause})", shared)
        return Message(
            "event.detected_late" if body.happened_at else "event.detected", what=what, reason=reason
        )
    return Message(
        "event.judged_late" if body.happened_at else "event.judged",
        verdict=verdict,
        cause=cause,
        reason=reason,
    )


def _resolved(body: ev.NoticeOver) -> str:
    if body.cause == Cause.HANG:
        return Message("stall.ended_event")
    code = "event.resolved" if body.step >= 0 else "signals.resolved_event"
    return Message(code, cause=label("cause", body.cause), step=body.step, reason=body.reason)


def _cause(cause: str, entry: str = "") -> str:
    """English shows the identifier that rules and metrics use."""
    return bilingual(cause, localize(cause_label(cause, entry), "zh"))


def _evidence(body: ev.EvidenceKept) -> str:
    missing = Message("event.missing_nodes", nodes=", ".join(body.missing)) if body.missing else ""
    suspects = suspicion(body)
    suspected = suspects and Message("event.suspected", suspects=suspects)
    return join(
        [aside(Message("event.evidence", path=body.path), missing), suspected, summary(body.digest)], "lines"
    )


def _profile(body: ev.ProfileKept) -> str:
    missing = Message("event.missing_nodes", nodes=some_ranks(body.missing)) if body.missing else ""
    head = Message("event.profile", step=body.first_step, path=body.path)
    return join([aside(head, missing), summary(body.digest)], "lines")


def _bounds(body: ev.BoundsSet) -> str:
    bounds = Message("event.bounds", lower=body.min_step, upper=body.max_step if body.max_step >= 0 else "∞")
    return because(join([bounds, skipped_samples(body.skip_windows)], "comma"), body.reason)


def skipped_samples(windows: Iterable[tuple[int, int]]) -> str:
    listed = ", ".join(f"[{start}, {end})" for start, end in windows)
    return listed and Message("event.skipped", windows=listed)


def _settings(body: ev.SettingsChanged) -> str:
    changed = Message("event.settings", changes=join(body.changes) or Message("phrase.none"))
    keys = ", ".join(body.hot_dropped)
    return join([changed, keys and Message("event.overrides_dropped", keys=keys)])


def _undelivered(body: ev.AlertFailed) -> str:
    retry = Message("event.no_retry") if body.permanent else Message("event.retry")
    return aside(Message("event.undelivered", reason=body.reason), retry)


def _muted(body: ev.AlertsSilenced) -> str:
    if not body.until:
        return Message("event.unmuted", by=body.by)
    until = datetime.fromtimestamp(body.until, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    return Message("event.muted", by=body.by, until=until)


def _warned(body: Warned) -> str:
    title = label("warning", body.topic.partition(":")[0])
    if not body.reason:
        return Message("event.withdrawn", title=title)
    return join([because(title, body.reason), body.advice and Message("alert.fix", fix=body.advice)])


def _from_fields(code: str) -> Callable[[ev.Body], str]:
    return lambda body: Message(code, **vars(body))


DESCRIPTIONS: Mapping[type[ev.Body], Callable[[Any], str]] = MappingProxyType(
    {
        ev.RunCreated: _created,
        ev.RunMoved: _from_fields("location.moved_here"),
        ev.CodeChanged: _from_fields("code.event"),
        ev.SupervisorStarted: _from_fields("event.supervised"),
        ev.QueueSilent: _from_fields("event.slurm_down"),
        ev.QueueAnswered: _from_fields("event.slurm_back"),
        ev.AttemptIntended: _submitting,
        ev.AttemptSubmitted: _submitted,
        ev.SubmitFailed: _rejected,
        ev.JobSuspended: _from_fields("timeline.suspended"),
        ev.SuspensionEnded: lambda body: Message(
            "timeline.suspension_ended" if body.suspended_s else "timeline.suspension_ended_unseen",
            **vars(body),
        ),
        ev.CancelIntended: lambda body: because(
            Message("event.cancelling", attempt=body.attempt), body.reason
        ),
        ev.AttemptEnded: lambda body: because(
            Message("event.ended", attempt=body.attempt, state=label("job", body.job_state)), body.reason
        ),
        ev.GenerationIntended: _restart,
        ev.GenerationWent: _started,
        ColdRestart: lambda body: restart_kind(False, body.reason),
        ev.GenerationResumed: _resumed,
        ResumeChecked: event_line,
        ev.FlushOrdered: _from_fields("recovery.flush"),
        ev.FlushFailed: lambda body: body.reason,
        ev.Judged: _judged,
        ev.EvidenceKept: _evidence,
        ev.Noticed: lambda body: Message(
            "event.noticed", verdict=label("verdict", body.verdict), reason=body.reason
        ),
        ev.NoticeOver: _resolved,
        ev.Recovered: _recovered,
        ev.ResumeMethodFound: lambda body: because(
            Message("signals.resume_event", how=label("resume", body.method)), body.reason
        ),
        ev.CheckpointSeen: _checkpoint,
        ev.SaveFailed: lambda body: Message(
            "event.save_failed", cause=_cause(body.cause), reason=body.reason
        ),
        ev.NodeLeftOut: _from_fields("event.node_excluded"),
        Finding: lambda body: body.reason,
        Warned: _warned,
        ev.BatchChanged: _from_fields("event.batch"),
        ev.StateChanged: lambda body: because(
            Message("event.state", state=label("state", body.state)), body.reason
        ),
        ev.BoundsSet: _bounds,
        ev.SettingsChanged: _settings,
        ev.RequestTaken: lambda body: Message(
            "event.requested", by=user(body.by), request=label("request", body.request)
        ),
        ev.RequestDone: lambda body: Message(
            "event.done" if body.ok else "event.not_done", reason=body.outcome
        ),
        ev.HotSet: lambda body: Message("event.live_settings", by=user(body.by), values=told(body.values)),
        ev.ProfileAsked: _from_fields("event.profiling"),
        ev.ProfileKept: _profile,
        ev.AlertFailed: _undelivered,
        ev.AlertsAcknowledged: _from_fields("event.acknowledged"),
        ev.AlertsSilenced: _muted,
    }
)
