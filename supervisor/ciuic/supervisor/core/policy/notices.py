"""When a warning about a running job opens and closes; one per cause at a time."""

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Body, NoticeOver
from ciuic.formats.journal.history import History, Notice
from ciuic.messages import Message
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.divergence import is_over
from ciuic.supervisor.core.detect.integrity import findings
from ciuic.supervisor.core.detect.non_finite import KEY, finding_in, has_passed
from ciuic.supervisor.core.detect.silence import silence_over
from ciuic.supervisor.core.detect.straggler import fast_again, same_plan
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy import stalls


def is_new(history: History, verdict: Verdict) -> bool:
    """Whether this verdict is to be journalled as noticed: told, and not open under its cause."""
    if verdict.kind is VerdictKind.STALLED:
        return stalls.is_new(history)
    known = history.notices.get(verdict.cause)
    return verdict.told and (known is None or known.over is not None)


def over(history: History, observation: Observation, config: RunConfig) -> tuple[Body, ...]:
    """The ends of notices that this poll shows, and the results of replays. What cannot be measured ends nothing."""
    return (
        *findings(history, observation, config),
        *stalls.ended(history, observation, config),
        *_silence_over(history, observation, config),
        *_finite_again(history, observation),
        *_over_by_metrics(history, observation, config),
    )


def _silence_over(history: History, observation: Observation, config: RunConfig) -> tuple[Body, ...]:
    notice = history.notices.get(Cause.SILENCE)
    if notice is None or notice.over is not None or not silence_over(history, observation, config, notice.at):
        return ()
    return (NoticeOver(cause=Cause.SILENCE, reason=Message("signals.silence_over"), step=-1),)


def _finite_again(history: History, observation: Observation) -> tuple[Body, ...]:
    notice = history.notices.get(Cause.NAN)
    if notice is None or notice.over is not None or KEY not in notice.seen.limits:
        return ()
    found = finding_in(observation)
    reason = Message("numerics.abandoned" if found and found.abandoned else "numerics.finite_again")
    over = NoticeOver(cause=Cause.NAN, reason=reason, step=-1)
    return (over,) if has_passed(history, observation) else ()


def _resized(history: History, observation: Observation, notice: Notice) -> bool:
    """Whether the run has another number of nodes than when this was noticed."""
    then = history.generation(notice.seen.attempt, notice.seen.generation)
    return then is not None and 0 < len(then.members) != len(observation.members) > 0


def _over_by_metrics(history: History, observation: Observation, config: RunConfig) -> tuple[Body, ...]:
    curve = observation.curve
    if curve is None or (curve.attempt, curve.generation) != (observation.attempt, observation.generation):
        return ()
    found: list[Body] = []
    for cause, notice in history.notices.items():
        if notice.over is not None or cause == Cause.SILENCE or KEY in notice.seen.limits:
            continue
        if cause == Cause.SLOW:
            pace = curve.pace
            if pace is None:
                continue
            fast = pace.recent_s <= fast_again(notice, pace, config.monitor.slow_factor)
            reason = Message("policy.fast_again", seconds=pace.recent_s)
            if not same_plan(notice, pace) or _resized(history, observation, notice):
                fast, reason = True, Message("policy.new_baseline")
        else:
            fast = curve.numbers is not None and is_over(cause, curve.numbers, dict(notice.seen.limits))
            reason = Message("policy.stable_again", step=curve.step)
        if fast:
            found.append(NoticeOver(cause=cause, reason=reason, step=curve.step))
    return tuple(found)
