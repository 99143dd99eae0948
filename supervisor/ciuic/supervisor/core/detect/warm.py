"""A warm start that hangs is given up long before the limit of a first step: a cold one costs less than waiting."""

from ciuic.messages import Message
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.verdict import Verdict

_LEAST_S = 30.0


def judge_warm_start(inputs: JudgeInput) -> Verdict | None:
    """HUNG if the ranks have neither resumed nor read anything for twice as long as a cold start took."""
    attempt, generation = inputs.attempt, inputs.generation
    if attempt is None or generation is None or not generation.warm or inputs.ending or inputs.pausing:
        return None
    if (
        generation.resume_step is not None
        or generation.recovered
        or inputs.observation.resume_step is not None
    ):
        return None
    took = [
        item.resumed_at - item.went_at
        for item in attempt.generations
        if not item.warm and item.went_at is not None and item.resumed_at is not None
    ]
    still = [
        worker.idle_s if worker.quiet_s is None else min(worker.idle_s, worker.quiet_s)
        for _, worker in inputs.live_workers
    ]
    if not took or not still:
        return None
    limit = max(_LEAST_S, 2 * max(took))
    if min(inputs.observation.watched_s, *still) <= limit:
        return None
    return Verdict(
        kind=VerdictKind.HUNG,
        reason=Message("warm.hangs", seconds=min(still), cold_s=max(took)),
        cause=Cause.HANG,
        step=inputs.observation.step,
        detected_s=min(still),
        limits={"limit_s": limit},
    )
