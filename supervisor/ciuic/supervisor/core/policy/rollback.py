"""Whether divergence stops the run, and where it rolls back to otherwise."""

from ciuic.config import RunConfig
from ciuic.formats.journal.events import BoundsSet, Judged
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.divergence import jumped_window, rule_for, window_of
from ciuic.supervisor.core.detect.non_finite import KEY
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.reduced import shape_failed
from ciuic.supervisor.core.model.replay import Answer, answer_of, is_confirmed
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.model.warm import failed_warm_start
from ciuic.supervisor.core.policy.budget import stop_reason
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.non_finite import stop_for_non_finite

_ENDS = {
    "stop": "policy.nan_stop",
    "skip": "policy.nan_skip",
    "lower-scale": "policy.nan_lower_scale",
}


def stop_or_go(history: History, failure: Judged, config: RunConfig) -> Stop | None:
    """Why this failure ends the run; None when a restart is earned."""
    if shape_failed(history, failure) or failed_warm_start(history, failure) or "rejected" in failure.limits:
        return None  # it says nothing about the full size, a cold start or the disk; the failure before it has counted
    policy = config.supervisor
    if KEY in failure.limits:
        return stop_for_non_finite(history, failure, config)
    if failure.verdict == VerdictKind.DIVERGED:
        rule = rule_for(Cause(failure.cause), config)
        if rule == "stop":
            return Stop.of(
                Message("policy.stop_on_divergence", cause=label("cause", failure.cause)), failure.reason
            )
        limit = max(policy.same_failure_limit, config.numerics.roll_back_limit)
        return stop_reason(history, failure, policy.model_copy(update={"same_failure_limit": limit}))
    if failure.cause == Cause.NAN and window_of(failure) is not None:
        code = _ENDS.get(config.numerics.on_nan) if answer_of(failure) in {"", Answer.DATA} else None
        if code or answer_of(failure) == Answer.STOP:
            return Stop.of(Message(code or "integrity.stopped"), failure.reason)
        # The same step again, but with other data: it is a proof against the model only after some tries.
        limit = max(policy.same_failure_limit, config.numerics.roll_back_limit)
        policy = policy.model_copy(update={"same_failure_limit": limit})
    undecided = answer_of(failure) == Answer.MISMATCH and not failure.nodes  # no majority has named a node
    return (
        Stop.of(Message("integrity.title_undecided"), failure.reason)
        if undecided
        else stop_reason(history, failure, policy)
    )


def roll_back(case: DecisionInput, failure: Judged) -> tuple[BoundsSet, ...]:
    """Before the restart: the newest checkpoint before the step, and its data jumped from now on. Once a failure."""
    window, history = jumped_window(failure, case.config), case.history
    if window is None:
        return _only_back(case, failure)
    if any(start <= window[0] and window[1] <= end for start, end in history.skip_windows):
        return ()
    found = case.observation.checkpoint
    before = found.step if found is not None and found.step <= failure.step else failure.step
    return (
        BoundsSet(
            min_step=history.min_step,
            max_step=-1 if found is None or is_confirmed(failure) else before,
            skip_windows=joined((*history.skip_windows, window)),
            reason=failure.reason,
        ),
    )


def _only_back(case: DecisionInput, failure: Judged) -> tuple[BoundsSet, ...]:
    """The program does not tell which data it was: go back before the step, and jump nothing."""
    back = failure.verdict == VerdictKind.DIVERGED and case.history.max_step != failure.step
    if not back:
        return ()
    return (
        BoundsSet(
            min_step=case.history.min_step,
            max_step=failure.step,
            skip_windows=case.history.skip_windows,
            reason=failure.reason,
        ),
    )


def to_verified(case: DecisionInput, failure: Judged) -> tuple[BoundsSet, ...]:
    """After a failed cross-check or a suspect checkpoint, no start may use a state after the verified step."""
    history, verified = case.history, failure.limits.get("verified")
    if verified is None:
        return ()
    least = history.min_step if history.first_saved <= verified else 0
    bounds = BoundsSet(
        min_step=least, max_step=verified, skip_windows=history.skip_windows, reason=failure.reason
    )
    return () if (history.min_step, history.max_step) == (least, verified) else (bounds,)


def joined(windows: tuple[tuple[int, int], ...]) -> tuple[tuple[int, int], ...]:
    """Windows in order, those that touch as one: the list stays short however long the run."""
    found: list[tuple[int, int]] = []
    for start, end in sorted(windows):
        if found and start <= found[-1][1]:
            found[-1] = (found[-1][0], max(found[-1][1], end))
        else:
            found.append((start, end))
    return tuple(found)
