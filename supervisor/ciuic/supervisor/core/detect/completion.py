"""What a custom script's exit with 0 means, and ranks that exit before the others.

The exit is the program's decision, unless a signal or its time budget caused it, or it has lost an earlier start's steps.
"""

from dataclasses import replace

from ciuic.formats.journal.events import Judged
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import Message, join
from ciuic.states import Cause, JobState, VerdictKind
from ciuic.supervisor.core.detect.interruptions import why_saved
from ciuic.supervisor.core.model.context import JudgeInput, progress, some
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.model.verdict import Verdict

CAVEAT = "caveat"  # in a completion's limits: its alert gives the reason; True if it is no plain success
_BEATS_S = 5.0  # exit records may be read before the last heartbeats
_RECORDS_S = 30.0  # for the record of a checkpoint from the program's last moment
_ENDED_BY_SLURM = frozenset({JobState.ENDED_LIMIT, JobState.ENDED_PREEMPTED, JobState.ENDED_CANCELLED})


def checked(inputs: JudgeInput, completion: Verdict) -> Verdict | None:
    """The completion, or what it is in truth. None while that cannot be told, or if the job's end explains the exit."""
    observation, training = inputs.observation, training_of(inputs.observation)
    if training is None or completion.kind is not VerdictKind.COMPLETED:
        return completion
    if training.live and not _waited(inputs, _BEATS_S):
        return None
    training = _with_earlier_total(
        inputs, replace(training, step=max(training.step, _saved_step(inputs, training)))
    )
    signalled = inputs.pausing or any(beat.signal for _, beat in observation.agents)
    if training.step < training.total and (signalled or not training.finished):
        if inputs.ending or (observation.job.state in _ENDED_BY_SLURM and not signalled):
            return None
        if signalled:
            return _on_request(inputs, training)
    return _unrequested(inputs, training, completion)


def _unrequested(inputs: JudgeInput, training: TrainingStatus, completion: Verdict) -> Verdict | None:
    timed = training.out_of_time and not training.finished and not 0 < training.total <= training.step
    if timed and not _not_continued(inputs, training):
        reason = join([_where(training), Message("completion.out_of_time")], "comma")
        return Verdict(kind=VerdictKind.SAVED, reason=reason, cause=Cause.EARLY_EXIT, step=training.step)
    if lost := _lost_steps(inputs, training):
        return None if inputs.ending else _failure(inputs, training, lost)
    if timed:
        doubt = join([_where(training), _not_continued(inputs, training)], "comma")
        return _qualified(training, completion, doubt) if _waited(inputs, _RECORDS_S) else None
    caught = Message("completion.caught") if training.caught else ""
    return _qualified(training, completion, join([_doubt(inputs, training), caught]))


def _qualified(training: TrainingStatus, completion: Verdict, doubt: str) -> Verdict:
    early = training.exact and training.step < training.total
    said = doubt or (join([_where(training), Message("completion.stopped_early")]) if early else "")
    limits = {**completion.limits, CAVEAT: bool(doubt)} if said else completion.limits
    return replace(completion, reason=join([completion.reason, said]), limits=limits)


def with_total(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    """A failure records the training's total, since the next start may exit before it shows one."""
    training = training_of(inputs.observation) if verdict.failed else None
    if training is None:
        return verdict
    known = _with_earlier_total(inputs, training)
    facts = {"trained": True} if known.finished else {"total": known.total} if known.total else {}
    return replace(verdict, limits={**verdict.limits, **facts})


def with_exited_rank(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    """A hang, or the error of a rank that has lost its peer, is laid to the rank that has exited with 0."""
    follows = verdict.kind in {VerdictKind.HUNG, VerdictKind.STALLED} or verdict.cause.names_a_peer
    training = training_of(inputs.observation) if follows else None
    if training is None or not training.exited or training.finished:
        return verdict
    if verdict.kind is VerdictKind.STALLED:  # else the others may have work of their own
        live = [worker for _, worker in inputs.live_workers]
        in_step = all(worker.phase.in_step for worker in live) and not verdict.limits["working"]
        if (
            not (in_step or training.in_collective)
            or inputs.observation.watched_s <= verdict.limits["limit_s"]
        ):
            return verdict
    ranks = training.exited
    return replace(
        verdict,
        kind=VerdictKind.CRASHED if verdict.cause.names_a_peer else VerdictKind.HUNG,
        reason=join(
            [Message("completion.rank_exited", ranks=some(tuple(map(str, ranks)))), inputs.reached], "comma"
        ),
        cause=Cause.HANG,
        suspects=ranks,
        nodes=(),
        signature=f"exited|rank {ranks[0]}",
        entry="",
        limits={**verdict.limits, "everywhere": False, "exited": True},
    )


def _waited(inputs: JudgeInput, seconds: float) -> bool:
    observation = inputs.observation
    since_s = observation.watched_s if observation.exits_seen_s is None else observation.exits_seen_s
    return inputs.job_over or since_s > seconds + observation.lag_s


def _last_failure(inputs: JudgeInput) -> Judged | None:
    at = (inputs.observation.attempt, inputs.observation.generation)
    earlier = (item.verdict for item in reversed(inputs.history.failures))
    return next((item for item in earlier if (item.attempt, item.generation) < at), None)


def _saved_step(inputs: JudgeInput, training: TrainingStatus) -> int:
    """The checkpoint tells where a program stands that has shown no step, or has saved after its last line."""
    saved = inputs.observation.checkpoint
    if saved is None or not saved.step_known or training.exact:
        return 0
    return saved.step if not training.step or saved.step == training.total else 0


def _with_earlier_total(inputs: JudgeInput, training: TrainingStatus) -> TrainingStatus:
    failure = _last_failure(inputs)
    if training.total or training.finished or failure is None or "total" not in failure.limits:
        return training
    return replace(training, total=failure.limits["total"])


def _has_saved(inputs: JudgeInput) -> bool:
    observation, saved = inputs.observation, inputs.observation.checkpoint
    at = (observation.attempt, observation.generation)
    if saved is not None and saved.flushed:  # that is not the program's doing
        return inputs.generation is not None and inputs.generation.saved
    return saved is not None and (saved.attempt, saved.generation) == at


def _on_request(inputs: JudgeInput, training: TrainingStatus) -> Verdict:
    """A program that handles the signal itself often exits with 0."""
    cause, why = why_saved(inputs)
    reason = join([Message("signals.exited", why=why), progress(training.step)], "comma")
    return Verdict(kind=VerdictKind.SAVED, reason=reason, cause=cause, step=training.step)


def _where(training: TrainingStatus) -> str:
    if not training.total:
        return Message("completion.exited")
    return Message("completion.short", step=training.step, total=training.total)


def _not_continued(inputs: JudgeInput, training: TrainingStatus) -> str:
    """Why another start would gain nothing after the program's time budget."""
    failure, settings = _last_failure(inputs), inputs.config.checkpoint
    if failure is not None and failure.cause == Cause.EARLY_EXIT and training.step <= failure.step:
        return Message("completion.no_progress")
    unseen = settings.resume == "self" and inputs.observation.checkpoint is None and not settings.foreign_glob
    return "" if _has_saved(inputs) or (unseen and training.step > 0) else Message("completion.unsaved")


def _failure(inputs: JudgeInput, training: TrainingStatus, reason: str) -> Verdict:
    """Without a cause it is not acted on yet."""
    cause = Cause.EARLY_EXIT if _waited(inputs, _RECORDS_S) else Cause.NONE
    limits = {"step_known": training.step > 0}
    return Verdict(kind=VerdictKind.ENDED, reason=reason, cause=cause, step=training.step, limits=limits)


def _reached(inputs: JudgeInput, training: TrainingStatus) -> int:
    """The step of the last failure, if this start has ended behind it and short of that training's total."""
    failure = _last_failure(inputs)
    if failure is None or failure.limits.get("trained"):
        return 0
    if training.finished and not (training.exact and training.total == failure.limits.get("total")):
        return 0
    return failure.step if failure.limits.get("step_known", True) and failure.step > training.step else 0


def _lost_steps(inputs: JudgeInput, training: TrainingStatus) -> str:
    """A start that has saved may have gone on to another training, unless its ranks report the same total."""
    failure, reached = _last_failure(inputs), _reached(inputs, training)
    if failure is None or not reached or training.finished or training.relative:
        return ""
    same = training.exact and training.total == failure.limits.get("total")
    lost = same or not _has_saved(inputs)
    return Message("completion.behind", step=training.step, reached=reached) if lost else ""


def _doubt(inputs: JudgeInput, training: TrainingStatus) -> str:
    """Why the training may be unfinished."""
    if training.abandoned and not training.finished:
        return Message("completion.abandoned", count=training.abandoned)
    total = training.total or (inputs.history.target_steps if training.step else 0)
    if training.step < total and not training.finished:
        return Message("completion.perhaps_short", step=training.step, total=total)
    if reached := _reached(inputs, training):
        return Message("completion.behind", step=training.step, reached=reached)
    all_nodes = not inputs.observation.unlisted_beating and len(inputs.observation.agents) >= len(
        inputs.members
    )
    if inputs.launched and all_nodes and training.ranks < training.world_size:
        return Message("completion.unseen", seen=training.ranks, all=training.world_size)
    return Message("completion.remote") if training.remote and not training.ranks else ""
