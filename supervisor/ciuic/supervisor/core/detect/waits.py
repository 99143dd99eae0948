"""No wait is unlimited. Other rules wait for a late heartbeat or for Slurm's answer; this one ends those waits."""

from ciuic.messages import Message
from ciuic.states import VerdictKind
from ciuic.supervisor.core.detect.exits import WELL, ends
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.context import JudgeInput, some
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.supervisor.core.model.verdict import Verdict

_LONGEST_S = 120.0  # longer than any wait that another rule limits itself


def judge_overdue(inputs: JudgeInput) -> Verdict | None:
    """UNKNOWN, which leads to an alert: nothing advances, and the evidence for a verdict does not arrive."""
    if inputs.ending:  # `end_job` has its own limits
        return None
    limit_s = max(_LONGEST_S, inputs.silent_limit_s)
    silent = [seen for seen in inputs.member_nodes if seen.silent_s > limit_s and _may_have_ranks(seen)]
    if silent and all(
        worker.idle_s > limit_s for seen, worker in inputs.live_workers if inputs.is_fresh(seen)
    ):
        seconds = min(seen.silent_s for seen in silent)
        reason = Message("waits.silent", nodes=some(tuple(seen.node for seen in silent)), seconds=seconds)
        return _unknown(reason, seconds)
    for end in ends(inputs):
        seconds = (inputs.observation.exits_seen_s or 0.0) if end.age_s is None else end.age_s
        if end.code not in WELL and min(seconds, inputs.observation.watched_s) > limit_s:
            job = Message("detect.job_state", state=label("job", inputs.observation.job.state))
            return _unknown(Message("waits.exit", node=end.node, seconds=seconds, job=job), seconds)
    return None


def _may_have_ranks(seen: NodeSeen) -> bool:
    beat = seen.beat
    return beat is None or beat.done_code is None or any(item.exit_code is None for item in beat.workers)


def _unknown(reason: str, seconds: float) -> Verdict:
    return Verdict(kind=VerdictKind.UNKNOWN, reason=reason, detected_s=seconds)
