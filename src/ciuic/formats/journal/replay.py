"""Replays a journal: how each event changes the state of a run."""

import re
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, TypeVar

from ciuic.formats.journal import events as ev
from ciuic.formats.journal import outbox
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.events import ColdRestart, Finding
from ciuic.formats.journal.history import AttemptHistory, Failure, GenerationHistory, History, Notice
from ciuic.formats.journal.outage import is_outage
from ciuic.formats.journal.outbox import DIGEST, LASTING, _without
from ciuic.formats.journal.own_error import is_own_error
from ciuic.formats.journal.warnings import KEY, Warned
from ciuic.formats.protocol.profile import SLOW
from ciuic.states import Cause, RunState, VerdictKind

T = TypeVar("T")
J = TypeVar("J", bound=ev.Judged)
_STATE_AFTER = {"cancel": RunState.CANCELLED, "pause": RunState.PAUSED, "resume": RunState.PENDING}
_KEPT_TRIES = 100
_OF_THE_PROCESSES = frozenset({VerdictKind.CRASHED, VerdictKind.HUNG, VerdictKind.REFUSED})
_KEPT_DUMPS = 20
_KEPT_STALLS = 20
_KEPT_LEFT_OUT = 200
_KEPT_PROFILES = 200  # more than an attempt keeps on disk


def fold(found: Iterable[ev.Event], start: History | None = None) -> History:
    """The history after these events."""
    history = start or History()
    for event in found:
        history = apply(history, event)
    return history


def apply(history: History, event: ev.Event) -> History:
    """The history after one more event; an event of an overtaken supervisor changes nothing (rule 4)."""
    if event.epoch < history.epoch:
        return history
    rule = _RULES.get(type(event.body))
    if event.epoch > history.epoch:
        history = _with(history, epoch=event.epoch)
    return rule(history, event.body, event.time) if rule else history


def _with(value: T, **changes: Any) -> T:
    """`dataclasses.replace` without the constructor, which looks at each of some thirty fields of the history.

    A supervisor that takes up a run folds all of its events, a hundred thousand perhaps.
    """
    known = value.__dict__
    assert changes.keys() <= known.keys(), changes.keys() - known.keys()
    made: T = object.__new__(type(value))
    made.__dict__.update(known, **changes)
    return made


def _created(history: History, body: ev.RunCreated, at: float) -> History:
    """In a journal whose first line was damaged, this comes after other events."""
    return _with(
        history,
        run=body.run,
        version=body.version,
        created_at=history.attempts[0].intended_at if history.attempts else at,
        state_at=history.state_at or at,
        target_steps=body.target_steps,
        target_tokens=body.target_tokens,
    )


def _moved(history: History, body: ev.RunMoved, at: float) -> History:
    """Pending alerts and requests were the original's."""
    del at
    return _with(history, run=body.run, moved_to=body.path, outbox={}, requests={})


def _on_attempt(history: History, number: int, change: Callable[[AttemptHistory], AttemptHistory]) -> History:
    """Change one attempt, the newest as a rule."""
    attempts = history.attempts
    for place in range(len(attempts) - 1, -1, -1):
        if attempts[place].number == number:
            changed = (*attempts[:place], change(attempts[place]), *attempts[place + 1 :])
            return _with(history, attempts=changed)
    return history


def _attempt_intended(history: History, body: ev.AttemptIntended, at: float) -> History:
    if any(item.number == body.attempt for item in history.attempts):
        return history
    attempt = AttemptHistory(
        number=body.attempt, tag=body.tag, reason=body.reason, intended_at=at, exclude=body.exclude
    )
    return _with(history, attempts=(*history.attempts, attempt))


def _attempt_submitted(history: History, body: ev.AttemptSubmitted, at: float) -> History:
    if body.attempt > history.at[0]:  # the line with its intent was lost
        history = _attempt_intended(history, ev.AttemptIntended(attempt=body.attempt, tag="", reason=""), at)
    return _on_attempt(
        history,
        body.attempt,
        lambda item: _with(item, job_id=body.job_id, submitted_at=at, submit_failure=""),
    )


def _submit_failed(history: History, body: ev.SubmitFailed, at: float) -> History:
    return _on_attempt(
        history,
        body.attempt,
        lambda item: _with(
            item,
            submit_failures=item.submit_failures + 1,
            submit_failed_at=at,
            submit_failure=body.reason,
            submit_impossible=body.permanent,
        ),
    )


def _job_suspended(history: History, body: ev.JobSuspended, at: float) -> History:
    def suspend(item: AttemptHistory) -> AttemptHistory:
        start = item.suspended_at or max(at - body.since_s, item.suspension_ended_at)
        return _with(item, suspended_at=start, suspension_watched=True)

    return _on_attempt(history, body.attempt, suspend)


def _suspension_ended(history: History, body: ev.SuspensionEnded, at: float) -> History:
    """Keeps only sums, because gang scheduling suspends a job every minute."""

    def overlap(start: float | None, end: float | None = None) -> float:
        return 0.0 if start is None else max(0.0, (end or at) - max(start, at - body.suspended_s))

    def in_generation(item: GenerationHistory) -> GenerationHistory:
        return _with(item, suspended_s=item.suspended_s + overlap(item.resumed_at, item.failed_at))

    def in_attempt(item: AttemptHistory) -> AttemptHistory:
        return _with(
            item,
            suspended_at=None,
            suspension_watched=False,
            suspension_ended_at=at,
            suspended_s=item.suspended_s + overlap(item.generations[0].went_at if item.generations else None),
            generations=(*item.generations[:-1], *map(in_generation, item.generations[-1:])),
        )

    if failure := history.open_failure:
        failure = _with(failure, suspended_s=failure.suspended_s + overlap(failure.at))
    return _on_attempt(_with(history, open_failure=failure), body.attempt, in_attempt)


def _cancel_intended(history: History, body: ev.CancelIntended, at: float) -> History:
    return _on_attempt(
        history,
        body.attempt,
        lambda item: item if item.cancel else _with(item, cancel=body, cancelled_at=at),
    )


def _attempt_ended(history: History, body: ev.AttemptEnded, at: float) -> History:
    return _on_attempt(history, body.attempt, lambda item: _with(item, ended=body, ended_at=at))


def _on_generation(history: History, where: tuple[int, int], **fields: object) -> History:
    """Set fields of one generation, which comes into being when it is first heard of."""
    attempt, number = where

    def in_attempt(item: AttemptHistory) -> AttemptHistory:
        known = {generation.number: generation for generation in item.generations}
        known[number] = _with(known.get(number, GenerationHistory(number=number)), **fields)
        return _with(item, generations=tuple(known[key] for key in sorted(known)))

    return _on_attempt(history, attempt, in_attempt)


def _generation_intended(history: History, body: ev.GenerationIntended, at: float) -> History:
    return _on_generation(
        history,
        (body.attempt, body.generation),
        members=body.members,
        reason=body.reason,
        reduced=body.reduced,
        micro_batch=body.micro_batch,
        intended_at=at,
    )


def _generation_went(history: History, body: ev.GenerationWent, at: float) -> History:
    return _on_generation(
        history,
        (body.attempt, body.generation),
        members=body.members,
        went_at=at,
        went_happened_at=body.happened_at,
        after_fault=history.open_failure is not None,
        warm=body.warm,
    )


def _cold_restart(history: History, body: ColdRestart, at: float) -> History:
    del at
    return _on_generation(history, (body.attempt, body.generation), cold=body.reason)


def _generation_resumed(history: History, body: ev.GenerationResumed, at: float) -> History:
    history = _on_generation(
        history,
        (body.attempt, body.generation),
        resume_step=body.step,
        resumed_at=at,
        resumed_happened_at=body.happened_at,
        restored_from=body.restored_from,
        tier=body.tier,
        fallback=body.fallback,
    )
    # An ordered roll-back stays until a generation started under it has recorded its resume point (rule 12).
    return _with(history, max_step=-1) if 0 <= body.step <= history.max_step else history


def _resume_checked(history: History, body: ResumeChecked, at: float) -> History:
    del at
    return _on_generation(history, body.at, check=body)


def _flush_ordered(history: History, body: ev.FlushOrdered, at: float) -> History:
    del at
    return _on_attempt(history, body.attempt, lambda item: _with(item, flush_pending=True))


def _flush_failed(history: History, body: ev.FlushFailed, at: float) -> History:
    del at
    return _on_attempt(
        history, body.attempt, lambda item: _with(item, flush_pending=True, flush_failure=body.reason)
    )


def _without_what_was_seen(body: J) -> J:
    """The observation stays in the journal, for `replay`. A supervisor would keep one for each failure, for weeks."""
    return _with(body, observation=MappingProxyType({}))


def _failed_warm_start(history: History, body: ev.Judged) -> bool:
    """Whether a warm generation has failed without getting further than the one before it."""
    generation = history.generation(body.attempt, body.generation)
    before = history.generation(body.attempt, body.generation - 1)
    if generation is None or not generation.warm or before is None or before.failure is None:
        return False
    if body.verdict not in _OF_THE_PROCESSES or body.cause in {Cause.NAN, Cause.DISK_FULL} or is_outage(body):
        return False
    again = (body.signature, body.step) == (before.failure.signature, before.failure.step)
    if again and body.step > 0 and is_own_error(body) and not before.warm:
        return False  # a cold start has met it too
    saved = history.newest_checkpoint
    if generation.recovered is None and not (
        saved and (saved.attempt, saved.generation) == (body.attempt, body.generation)
    ):
        return body.step <= max(before.failure.step, 0)
    return body.cause != Cause.SIGNAL and body.step == before.failure.step > 0


def _judged(history: History, body: ev.Judged, at: float) -> History:
    body = _without_what_was_seen(body)
    rejected = "rejected" in body.limits
    failure, excused = Failure(at=at, verdict=body), not rejected and _failed_warm_start(history, body)
    where = (body.attempt, body.generation)
    if not ((known := history.generation(*where)) and known.failure):
        history = _on_generation(history, where, failure=body, failed_at=at, failed_warm_start=excused)
    excused = excused or bool(body.limits.get("recurred"))  # a failed replay is part of the failure before it
    return _with(
        history,
        replayed=body if "replay" in body.limits else history.replayed,
        failures=history.failures if excused or rejected else (*history.failures, failure)[-1000:],
        open_failure=history.open_failure or failure,
    )


def _evidence_kept(history: History, body: ev.EvidenceKept, at: float) -> History:
    del at
    if body.order:
        kept = [*_without(history.dumps, body.order).items(), (body.order, body)][-_KEPT_DUMPS:]
        return _with(history, dumps=dict(kept))
    return _on_generation(history, (body.attempt, body.generation), evidence=body)


def _stalled(history: History, body: ev.Noticed, at: float) -> History:
    number = history.stalls[-1].number + 1 if history.stalls else 1
    stall = Notice(number=number, at=at, seen=_without_what_was_seen(body))
    return _with(
        history,
        stalls=(*history.stalls, stall)[-_KEPT_STALLS:],
        usual_before_stalls={**body.limits.get("usual", {}), **history.usual_before_stalls},
    )


def _stall_over(history: History, body: ev.NoticeOver, at: float) -> History:
    stall = history.open_stall
    if stall is None:
        return history
    phase, longest = stall.seen.limits["learned_as"], history.longest_stalls
    seconds = min(body.longest_s, stall.seen.limits["stalled_s"] + max(0.0, at - stall.at))
    return _with(
        history,
        stalls=(*history.stalls[:-1], _with(stall, over=body, over_at=at)),
        longest_stalls={**longest, phase: max(seconds, longest.get(phase, 0.0))},
    )


def _noticed(history: History, body: ev.Noticed, at: float) -> History:
    if body.cause == Cause.HANG:
        return _stalled(history, body, at)
    number = 1 + max((item.number for item in history.notices.values()), default=0)
    notice = Notice(number=number, at=at, seen=_without_what_was_seen(body))
    return _with(history, notices={**history.notices, body.cause: notice})


def _notice_over(history: History, body: ev.NoticeOver, at: float) -> History:
    if body.cause == Cause.HANG:
        return _stall_over(history, body, at)
    known = history.notices.get(body.cause)
    if known is None or known.over is not None:
        return history
    return _with(history, notices={**history.notices, body.cause: _with(known, over=body, over_at=at)})


def _recovered(history: History, body: ev.Recovered, at: float) -> History:
    told = {key for notice in history.notices.values() for key in (notice.key, notice.over_key)}
    told |= {key for key in history.open_keys if key.startswith(LASTING)}
    history = _on_generation(
        history, (body.attempt, body.generation), recovered=body, recovered_at=body.happened_at or at
    )
    return _with(
        history,
        open_failure=None,
        open_keys=history.open_keys & told,
        faults=(*history.faults, body)[-10_000:],
    )


def _checkpoint_seen(history: History, body: ev.CheckpointSeen, at: float) -> History:
    highest = history.highest_saved
    progress = not body.flushed and (not body.step_known or body.step > highest.get(body.training, -1))
    if any(item.flush_pending for item in history.attempts[-2:]):
        history = _on_attempt(history, body.attempt, lambda item: _with(item, flush_pending=False))
    if body.flushed:
        history = _on_attempt(history, body.attempt, lambda item: _with(item, flushed=True))
    elif (generation := history.generation(body.attempt, body.generation)) and not generation.saved:
        history = _on_generation(history, (body.attempt, body.generation), saved=True)
    if body.training and body.step_known and progress:
        highest = {**highest, body.training: body.step}
    kept = tuple(item for item in history.failures if not (progress and _is_past(body, item.verdict)))
    if history.open_failure is None and progress:  # recovered, and a checkpoint since: the incident is over
        history = _incident_over(history)
    return _with(
        history,
        newest_checkpoint=body,
        checkpoint_at=at,
        highest_saved=highest,
        failures=kept,
        first_saved=history.first_saved if history.min_step else body.step,
        min_step=max(history.min_step, 1),
        saves_failing=False,
    )


def _resume_method_found(history: History, body: ev.ResumeMethodFound, at: float) -> History:
    del at
    without = body.method == "none"
    return _with(
        history, resume_method=body.method, resume_reason=body.reason, trained_without_resume=without
    )


def _save_failed(history: History, body: ev.SaveFailed, at: float) -> History:
    since = history.saves_failing_since if history.saves_failing else at
    return _with(history, save_failure=body, saves_failing=True, saves_failing_since=since)


def _left_out(history: History, body: ev.NodeLeftOut, at: float) -> History:
    return _with(history, left_out=(*history.left_out, (at, body))[-_KEPT_LEFT_OUT:])


def _finding(history: History, body: Finding, at: float) -> History:
    replayed = None if body.ends_replay else history.replayed
    return _with(history, findings=(*history.findings, (at, body))[-_KEPT_LEFT_OUT:], replayed=replayed)


def _warned(history: History, body: Warned, at: float) -> History:
    del at
    if not body.reason:
        return _with(history, warnings=_without(history.warnings, body.topic))
    return _with(
        history, warnings={**history.warnings, body.topic: body}, unalerted=(*history.unalerted, body)
    )


def _batch_changed(history: History, body: ev.BatchChanged, at: float) -> History:
    del at
    return _with(history, batch_change=body)


def _is_past(saved: ev.CheckpointSeen, failure: ev.Judged) -> bool:
    """Whether this checkpoint proves that the run has got beyond the failure.

    Numbers that went wrong are seen some steps later, and the generation may save until it is ended: as wrong.
    """
    seen = failure.limits.get("seen")
    first = seen + 1 if isinstance(seen, int) else failure.step
    later = (saved.attempt, saved.generation) > (failure.attempt, failure.generation)
    if saved.training:  # the number in a custom script's checkpoint need not count the same steps
        return later
    return saved.step >= first and (later or seen is None)


def _state_changed(history: History, body: ev.StateChanged, at: float) -> History:
    words = {state.value: state for state in RunState}
    history = _with(
        history,
        state=words.get(body.state, RunState.UNKNOWN),
        reason=body.reason,
        state_at=at,
        state_happened_at=body.happened_at,
    )
    if history.state is RunState.PENDING:  # resumed by a person: a new budget, and alerts speak again
        lasting = {topic: item for topic, item in history.warnings.items() if item.lasting}
        history = _with(_incident_over(history), failures=(), replayed=None, warnings=lasting)
        history = _with(history, notices={}, open_keys=frozenset())
    return history


def _incident_over(history: History) -> History:
    if not history.incident_keys and history.acknowledged is None:
        return history
    return _with(history, incident_keys=frozenset(), acknowledged=None, acknowledged_at=0.0)


def _queue_silent(history: History, body: ev.QueueSilent, at: float) -> History:
    return _with(history, queue_silent=(at - body.silent_s, body.reason))


def _queue_answered(history: History, body: ev.QueueAnswered | ev.SupervisorStarted, at: float) -> History:
    """A supervisor that has just come finds out for itself."""
    del body, at
    return _with(history, queue_silent=None)


def _supervisor_started(history: History, body: ev.SupervisorStarted, at: float) -> History:
    history = _on_attempt(history, history.at[0], lambda item: _with(item, suspension_watched=False))
    # Older releases have recorded only their deliveries, to `SERVICE:VARIABLE` or `SERVICE:VARIABLE#2`.
    known = history.alert_variables or {
        name.partition(":")[2].partition("#")[0]: True for name, _ in history.delivered_at
    }
    had = [name for name in known if known[name]] or known
    variables = {name: name in body.variables for name in (*had, *body.variables)}
    return _queue_answered(_with(history, alert_variables=variables), body, at)


def _bounds_set(history: History, body: ev.BoundsSet, at: float) -> History:
    del at
    if body.skip:  # the failures that it answers count no longer
        step = body.skip.get("step")
        rest = (it for it in history.failures if it.verdict.limits.get("batch", {}).get("step") != step)
        history = _with(history, skips=(*history.skips, body.skip), failures=tuple(rest))
    return _with(history, min_step=body.min_step, max_step=body.max_step, skip_windows=body.skip_windows)


def _settings_changed(history: History, body: ev.SettingsChanged, at: float) -> History:
    del at
    return _with(
        history,
        changed_for=body.request,
        resume_method="",
        resume_reason="",
        target_steps=body.target_steps,
        target_tokens=body.target_tokens,
        hot={key: value for key, value in history.hot.items() if key not in body.hot_dropped},
    )


def _request_taken(history: History, body: ev.RequestTaken, at: float) -> History:
    del at
    return _with(history, requests={**history.requests, body.id: body})


def _request_done(history: History, body: ev.RequestDone, at: float) -> History:
    taken = history.requests.get(body.id)
    state = _STATE_AFTER.get(taken.request) if taken and body.ok else None
    if state is not None and state.final != history.state.final:  # the line with the new state was lost
        history = _state_changed(history, ev.StateChanged(state=state, reason=body.outcome), at)
    return _with(history, requests=_without(history.requests, body.id))


def _hot_set(history: History, body: ev.HotSet, at: float) -> History:
    del at
    return _with(history, hot={**history.hot, **body.values})


def _profile_asked(history: History, body: ev.ProfileAsked, at: float) -> History:
    del at
    asked = [*_without(history.profiles_asked, body.order).items(), (body.order, body)][-_KEPT_DUMPS:]
    slow = history.slow_profiles + body.order.startswith(SLOW)
    return _with(history, profiles_asked=dict(asked), slow_profiles=slow)


def _profile_kept(history: History, body: ev.ProfileKept, at: float) -> History:
    del at
    return _with(history, profiles=(*history.profiles, body)[-_KEPT_PROFILES:])


def _alert_queued(history: History, body: ev.AlertQueued, at: float) -> History:
    kept, given_up = outbox.queued(history.outbox, body, at)
    incident = {body.key} if body.severity != "info" else set()
    history = _with(
        history,
        outbox=kept,
        # What an end closes may come again, and end again.
        open_keys=(history.open_keys - {body.ends}) if body.ends else history.open_keys | {body.key},
        incident_keys=history.incident_keys | incident,
        alerts_failed=history.alerts_failed + given_up,
    )
    if body.key.startswith(KEY):
        rest = tuple(item for item in history.unalerted if KEY + item.topic != body.key)
        return _with(history, unalerted=rest, warnings_alerted=history.warnings_alerted + 1)
    if told := re.fullmatch(r"(?:recovered|checked):(\d+)\.(\d+)", body.key):
        where = (int(told[1]), int(told[2]))
        known = history.generation(*where)
        return _on_generation(history, where, check_told=known and known.check)
    return _digest_queued(history, body, at) if body.key.startswith(DIGEST) else history


def _digest_queued(history: History, body: ev.AlertQueued, at: float) -> History:
    day = body.key.removeprefix(DIGEST)
    days = {**history.digests, **dict.fromkeys(body.receivers, (day, at))}
    return _with(history, digests=days, open_keys=history.open_keys - {body.key})


def _alert_tried(history: History, body: ev.AlertTried, at: float) -> History:
    sent = (*history.sent_at, (body.receiver, body.at or at))[-_KEPT_TRIES:]
    return _with(history, sent_at=sent, outbox=outbox.tried(history.outbox, body, at))


def _alert_delivered(history: History, body: ev.AlertDelivered, at: float) -> History:
    kept, gone = outbox.done(history.outbox, body)
    at = dict(history.sent_at).get(body.receiver, at)  # the time of the try is the same in all its runs
    delivered = (*history.delivered_at, (body.receiver, at))[-_KEPT_TRIES:]
    return _with(history, outbox=kept, delivered_at=delivered, alerts_sent=history.alerts_sent + gone)


def _alert_failed(history: History, body: ev.AlertFailed, at: float) -> History:
    if not body.permanent:
        return _with(history, outbox=outbox.failed(history.outbox, body, at))
    kept, gone = outbox.done(history.outbox, body)
    return _with(history, outbox=kept, alerts_failed=history.alerts_failed + gone)


def _acknowledged(history: History, body: ev.AlertsAcknowledged, at: float) -> History:
    return _with(history, acknowledged=body, acknowledged_at=at)


def _silenced(history: History, body: ev.AlertsSilenced, at: float) -> History:
    del at
    return _with(history, silenced_until=body.until, silenced_by=body.by)


_RULES: Mapping[type[ev.Body], Callable[[History, Any, float], History]] = MappingProxyType(
    {
        ev.RunCreated: _created,
        ev.RunMoved: _moved,
        ev.SupervisorStarted: _supervisor_started,
        ev.QueueSilent: _queue_silent,
        ev.QueueAnswered: _queue_answered,
        ev.AttemptIntended: _attempt_intended,
        ev.AttemptSubmitted: _attempt_submitted,
        ev.SubmitFailed: _submit_failed,
        ev.JobSuspended: _job_suspended,
        ev.SuspensionEnded: _suspension_ended,
        ev.CancelIntended: _cancel_intended,
        ev.AttemptEnded: _attempt_ended,
        ev.GenerationIntended: _generation_intended,
        ev.GenerationWent: _generation_went,
        ColdRestart: _cold_restart,
        ev.GenerationResumed: _generation_resumed,
        ResumeChecked: _resume_checked,
        ev.FlushOrdered: _flush_ordered,
        ev.FlushFailed: _flush_failed,
        ev.Judged: _judged,
        ev.EvidenceKept: _evidence_kept,
        ev.Noticed: _noticed,
        ev.NoticeOver: _notice_over,
        ev.Recovered: _recovered,
        ev.CheckpointSeen: _checkpoint_seen,
        ev.ResumeMethodFound: _resume_method_found,
        ev.SaveFailed: _save_failed,
        ev.NodeLeftOut: _left_out,
        Finding: _finding,
        Warned: _warned,
        ev.BatchChanged: _batch_changed,
        ev.StateChanged: _state_changed,
        ev.BoundsSet: _bounds_set,
        ev.SettingsChanged: _settings_changed,
        ev.RequestTaken: _request_taken,
        ev.RequestDone: _request_done,
        ev.HotSet: _hot_set,
        ev.ProfileAsked: _profile_asked,
        ev.ProfileKept: _profile_kept,
        ev.AlertQueued: _alert_queued,
        ev.AlertTried: _alert_tried,
        ev.AlertDelivered: _alert_delivered,
        ev.AlertFailed: _alert_failed,
        ev.AlertsAcknowledged: _acknowledged,
        ev.AlertsSilenced: _silenced,
    }
)
