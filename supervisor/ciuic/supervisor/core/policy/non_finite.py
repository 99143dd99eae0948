"""The answer to NaN and infinity in a custom script. Its data cannot be skipped, so a restart must get further."""

from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import Failure, History, Notice
from ciuic.messages import Message
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.detect.non_finite import (
    ENDED,
    KEY,
    SINCE,
    advice_for,
    describe,
    finding_in,
    notice_in,
)
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.policy.budget import stop_reason
from ciuic.supervisor.core.policy.case import DecisionInput


def stop_for_non_finite(history: History, failure: Judged, config: RunConfig) -> Stop | None:
    """None if the run restarts from its last finite checkpoint."""
    if config.numerics.on_nan == "stop":
        return Stop.of(Message("policy.nan_stop"), failure.reason)
    ended = Stop.of(Message("numerics.ended"), failure.reason) if failure.limits.get(ENDED) else None
    return _futile(history, failure, config) or ended or stop_reason(history, failure, config.supervisor)


def nan_after(history: History, config: RunConfig, at: tuple[int, int]) -> int:
    """`Control.nan_after` for the generation `at`: its agents end a program only for a restart that will follow."""
    after = max((item.limits[SINCE] + 1 for item in _earlier(history, at)), default=0)
    failure = Judged(
        attempt=at[0],
        generation=at[1],
        verdict=VerdictKind.CRASHED,
        cause=Cause.NAN,
        reason="",
        step=after + 1,
        signature="",
        limits={SINCE: after + 1},
    )
    failed = replace(history, failures=(*history.failures, Failure(at=0.0, verdict=failure)))
    return -1 if stop_for_non_finite(failed, failure, config) else 0 if _always(config) else after


def _always(config: RunConfig) -> bool:
    rule = config.supervisor.rules.get(Cause.NAN)
    return rule is not None and rule.retry == "always"


def _earlier(history: History, at: tuple[int, int]) -> list[Judged]:
    failures = (item.failure for item in history.generations)
    return [item for item in failures if item and KEY in item.limits and (item.attempt, item.generation) < at]


def _futile(history: History, failure: Judged, config: RunConfig) -> Stop | None:
    if _always(config):
        return None
    step, earlier = failure.limits[SINCE], _earlier(history, (failure.attempt, failure.generation))
    unsaved = {(item.verdict.attempt, item.verdict.generation) for item in history.failures}
    tries = 1
    for other in reversed(earlier):
        before, no_progress = other.limits[SINCE], (other.attempt, other.generation) in unsaved
        # A loss shows NaN one step after the weights do.
        near = step and before and abs(step - before) <= 1
        if near or (no_progress and (not before or step <= before)):
            known = step or before or failure.step
            code = "numerics.recurred_at" if known > 0 else "numerics.recurred"
            return Stop.of(Message(code, step=known), failure.reason)
        tries += no_progress or not (step and before)
    if tries > config.numerics.roll_back_limit:
        return Stop.of(Message("numerics.too_often", count=tries), failure.reason)
    return None


def gets_all_clear(case: DecisionInput, notice: Notice) -> bool:
    """Not for NaN that was over when it was reported, or that a restart has merely gone back behind."""
    seen = notice.seen
    return KEY not in seen.limits or (
        not seen.limits.get("passed") and (seen.attempt, seen.generation) == case.history.at
    )


def warn_of_non_finite(case: DecisionInput) -> tuple[Action, ...]:
    """What the generation's warning has not said: that it became serious, or anything if the generation ended first."""
    found, notice = finding_in(case.observation), notice_in(case.history, case.observation)
    if found is None or found.fatal or (case.failure is not None and KEY in case.failure.limits):
        return ()
    code = advice_for(found)
    if notice is None:
        due = found.doubtful or case.verdict.kind is VerdictKind.COMPLETED
    else:
        due = (
            (found.doubtful or found.lasts)
            and notice.over is None
            and notice.seen.limits.get("advice") != code
        )
    if not due:
        return ()
    place, advice = "a{:04d}-g{:04d}".format(*case.history.at), Message(code)
    return case.tell(
        build_alert(
            case.history,
            key=f"{code}:{place}",
            title=label("cause", Cause.NAN),
            lines=[describe(found, case.observation), Message("alert.fix", fix=advice)],
        )
    )
