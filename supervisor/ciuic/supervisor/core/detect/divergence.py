"""Detects divergence of the loss, the gradient norm or the loss scale."""

from collections.abc import Callable

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Judged
from ciuic.messages import Message, join
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.non_finite import finding_in
from ciuic.supervisor.core.detect.worker_output import sample_window
from ciuic.supervisor.core.model.context import JudgeInput, progress
from ciuic.supervisor.core.model.metrics_window import Numbers
from ciuic.supervisor.core.model.replay import Answer, answer_of
from ciuic.supervisor.core.model.verdict import Verdict

SPIKE_STEPS = 5  # a spike that comes down by itself sooner is told by nobody
_AT_MINIMUM_STEPS = 8
_DROPPED = 16  # of 64
_RULES: dict[str, str] = {
    "roll-back": "rollback",
    "stop": "stop",
    "skip": "tell",
    "lower-scale": "tell",
    "alert": "tell",
}


def judge_numbers(inputs: JudgeInput) -> Verdict | None:
    """The first class of trouble that shows, with the policy's answer; None when the numbers are as usual.

    Only rows of the generation that is watched count: those before a roll-back have been answered.
    """
    curve = inputs.observation.curve
    at = (inputs.observation.attempt, inputs.observation.generation)
    if curve is None or curve.numbers is None or (curve.attempt, curve.generation) != at:
        return None
    for cause, describe in _CLASSES:
        # The agents' own report says more. A heartbeat may show a step before its loss is known.
        awaited = curve.sampled and inputs.observation.step <= curve.numbers.last_good + 1
        if cause is Cause.NAN and (awaited or finding_in(inputs.observation) is not None):
            continue
        rule = rule_for(cause, inputs.config)
        what = describe(curve.numbers, inputs.config)
        if what and rule != "ignore":
            # Samples of a custom script's loss are grounds for an alert, not for ending it.
            return _verdict(inputs, cause, what, curve.numbers, "tell" if curve.sampled else rule)
    return None


def rule_for(cause: Cause, config: RunConfig) -> str:
    """ignore, tell, rollback or stop. Numbers that are not finite follow [numerics] and are never ignored."""
    if cause is Cause.NAN:
        return _RULES[config.numerics.on_nan]
    return config.monitor.on_loss_spike if cause is Cause.LOSS_SPIKE else config.monitor.on_loss_scale


def jumped_window(failure: Judged, config: RunConfig) -> tuple[int, int] | None:
    """The samples that the restart after this failure skips; None if the policy or the failure names none."""
    rolls_back = failure.cause == Cause.NAN and config.numerics.on_nan == "roll-back"
    if failure.verdict == VerdictKind.DIVERGED:
        rolls_back = rule_for(Cause(failure.cause), config) == "rollback"
    return window_of(failure) if rolls_back and answer_of(failure) in {"", Answer.DATA} else None


def window_of(failure: Judged) -> tuple[int, int] | None:
    """The half-open range of samples in the failed steps, if the program reports it."""
    if "first_sample" in failure.limits:
        return failure.limits["first_sample"], failure.limits["end_sample"]
    return sample_window((failure.reason, *reversed(failure.lines)))


def is_over(cause: str, numbers: Numbers, limits: object) -> bool:
    """Whether what was noticed with these limits is over. The curve has moved on since: the old limit counts."""
    known = limits if isinstance(limits, dict) else {}
    match cause:
        case Cause.NAN:
            return numbers.not_finite == 0 and numbers.dropped < _DROPPED // 2
        case Cause.LOSS_SCALE:
            return numbers.at_minimum == 0
        case _:
            limit, value = known.get("limit"), numbers.norm if known.get("by_norm") else numbers.loss
            return numbers.spiking == 0 and (not isinstance(limit, float) or value <= limit)


def _not_finite(numbers: Numbers, _config: RunConfig) -> str:
    if numbers.not_finite:
        return Message("detect.loss_not_finite", step=numbers.last_good + 1)
    if numbers.dropped >= _DROPPED:
        return Message("detect.steps_skipped", count=numbers.dropped)
    return ""


def _spike(numbers: Numbers, _config: RunConfig) -> str:
    if numbers.spiking < SPIKE_STEPS:
        return ""
    if numbers.since_restart:
        return Message("detect.loss_jump", value=numbers.loss, usual=numbers.loss_usual)
    if numbers.by_norm:
        code, value, usual, limit = "detect.norm_spike", numbers.norm, numbers.norm_usual, numbers.norm_limit
    else:
        code, value, usual, limit = "detect.loss_spike", numbers.loss, numbers.loss_usual, numbers.loss_limit
    return Message(code, value=value, steps=numbers.spiking, usual=usual, limit=limit)


def _scale(numbers: Numbers, config: RunConfig) -> str:
    if config.precision.dtype != "fp16" or numbers.at_minimum < _AT_MINIMUM_STEPS:
        return ""
    return Message("detect.loss_scale", steps=numbers.at_minimum)


_CLASSES: tuple[tuple[Cause, Callable[[Numbers, RunConfig], str]], ...] = (
    (Cause.NAN, _not_finite),
    (Cause.LOSS_SPIKE, _spike),
    (Cause.LOSS_SCALE, _scale),
)


def _verdict(inputs: JudgeInput, cause: Cause, what: str, numbers: Numbers, rule: str) -> Verdict:
    """Rolled back only where there is a checkpoint to go back to, and when something shows from where on it is bad."""
    observation = inputs.observation
    last_good = numbers.last_good if numbers.last_good >= 0 else observation.step
    checkpoint = observation.checkpoint
    reachable = checkpoint is not None and checkpoint.up_to(last_good) is not None
    ends = rule == "stop" or (rule == "rollback" and reachable)
    reason = what if numbers.not_finite else join([what, progress(last_good)], "comma")
    window = {}
    if cause is not Cause.LOSS_SCALE and 0 <= numbers.start < numbers.end:
        window = {"first_sample": numbers.start, "end_sample": numbers.end}
        reason = Message("detect.in_samples", what=reason, **window)
    if rule == "rollback" and not reachable:
        reason = join([reason, Message("detect.no_rollback_point")])
    return Verdict(
        kind=VerdictKind.DIVERGED if ends else VerdictKind.DIVERGING,
        reason=reason,
        cause=cause,
        step=last_good,
        signature=f"{cause}|metrics" if ends else "",
        limits={
            **window,
            **({"since_restart": True} if numbers.since_restart and cause is Cause.LOSS_SPIKE else {}),
            "what": what,
            "rule": rule,
            "seen": max(observation.step, last_good),
            "by_norm": numbers.by_norm,
            "value": numbers.norm if numbers.by_norm else numbers.loss,
            "usual": numbers.norm_usual if numbers.by_norm else numbers.loss_usual,
            "limit": numbers.norm_limit if numbers.by_norm else numbers.loss_limit,
            "steps": max(numbers.spiking, numbers.not_finite, numbers.at_minimum),
        },
    )
