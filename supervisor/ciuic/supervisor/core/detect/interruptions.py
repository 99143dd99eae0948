"""What Slurm does to a healthy job: it suspends it, or preempts it with a grace time."""

from dataclasses import replace

from ciuic.config.executors import executor_of
from ciuic.messages import Message
from ciuic.states import Cause, ExitCode, JobState, VerdictKind
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.progress_sources import is_stopped
from ciuic.supervisor.core.model.verdict import Verdict

_END_S = 20.0  # a job whose agents have saved ends sooner than this
_EPILOG_S = 120.0
_CONFIRM_S = 10.0  # beyond the limit of a verdict, for an answer of Slurm


def judge_suspended(inputs: JudgeInput) -> Verdict | None:
    """SUSPENDED: nothing can be concluded from stopped processes or silent agents."""
    job = inputs.observation.job
    if not job.suspended:
        return None
    stopped = [worker.stopped_s or 0.0 for _, worker in inputs.live_workers]  # SIGSTOP spares the batch agent
    return Verdict(
        kind=VerdictKind.SUSPENDED,
        reason=Message("interruptions.suspended", job=job.job_id, state=job.reason),
        step=inputs.observation.step,
        detected_s=max((*stopped, *(seen.silent_s for seen in inputs.member_nodes)), default=0.0),
    )


def job_terminated(inputs: JudgeInput) -> bool:
    """Whether SIGTERM has come to all steps. A script's first agent, in the batch step, learns of it last."""
    told = [
        beat.signal == "TERM" for seen, beat in inputs.observation.agents if seen.node in inputs.member_set
    ]
    if not executor_of(inputs.config.job).scheduler or not told:
        return False
    return all(told) or (inputs.config.job.launch_mode == "once" and len(told) > 1 and all(_others(inputs)))


def _others(inputs: JudgeInput) -> list[bool]:
    return [
        beat.signal == "TERM" for seen, beat in inputs.observation.agents if seen.node != inputs.members[0]
    ]


def why_saved(inputs: JudgeInput) -> tuple[Cause, str]:
    """The cause of an exit with 75 or after a request to save, and its words. A pause is no failure, and has no cause."""
    state = inputs.observation.job.state
    if inputs.pausing:
        return Cause.NONE, Message("detect.for_pause")
    if state is JobState.ENDED_PREEMPTED or (job_terminated(inputs) and state is not JobState.ENDED_LIMIT):
        return Cause.PREEMPTED, Message("interruptions.for_preemption")
    unrequested = {item.unrequested for item in inputs.observation.exits if item.code == ExitCode.SAVED}
    signalled = state is JobState.ENDED_LIMIT or any(beat.signal for _, beat in inputs.observation.agents)
    if unrequested == {True} and not signalled:
        return Cause.EARLY_EXIT, Message("detect.for_restart")
    return Cause.TIME_LIMIT, Message("detect.for_time_limit")


def confirmed(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    """The verdict, or for a short while none that is acted on, where Slurm's next answer may explain it otherwise."""
    if not verdict.failed:
        return verdict
    if verdict.kind is VerdictKind.SAVED and _cause_unknown(inputs):
        return replace(verdict, cause=Cause.NONE, reason=Message("interruptions.awaiting_cause"))
    if verdict.kind in {VerdictKind.HUNG, VerdictKind.NODE_LOST} and _may_be_stopped(inputs, verdict):
        return Verdict(
            kind=VerdictKind.UNKNOWN, reason=Message("interruptions.awaiting_state"), detected_s=1.0
        )
    return verdict


def _cause_unknown(inputs: JudgeInput) -> bool:
    """The same signal can stand for a time limit, a preemption or a cancel; Slurm says which when the job is over."""
    observation, job = inputs.observation, inputs.observation.job
    if not executor_of(inputs.config.job).scheduler or not any(beat.signal for _, beat in observation.agents):
        return False
    if inputs.job_over:
        return job.state is JobState.ENDED_CANCELLED
    since_s = max(observation.exits_seen_s or 0.0, min(seen.silent_s for seen, _ in observation.agents))
    return since_s < (_EPILOG_S if job.state is JobState.ENDING and not job.dead else _END_S)


def looks_stopped(inputs: JudgeInput) -> bool:
    """Whether a script's job looks as after `scancel --signal=STOP`, which spares the agent in the batch step."""
    if (
        inputs.config.job.launch_mode != "once"
        or not executor_of(inputs.config.job).scheduler
        or not inputs.members
    ):
        return False
    others = [seen for seen in inputs.member_nodes if seen.node != inputs.members[0]]
    if others:
        return not any(map(inputs.is_fresh, others))
    return any(is_stopped(worker) for _, worker in inputs.live_workers)


def _may_be_stopped(inputs: JudgeInput, verdict: Verdict) -> bool:
    """Slurm's newest answer is older than the standstill."""
    job = inputs.observation.job
    limit_s = max(inputs.silent_limit_s, inputs.config.monitor.hang_floor_s)
    stale = job.state is JobState.RUNNING and job.age_s > verdict.detected_s
    return stale and verdict.detected_s < limit_s + _CONFIRM_S and looks_stopped(inputs)
