"""Turns an observation into a verdict. Pure: the time is an argument, and the first matching rule wins."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.journal.history import History
from ciuic.messages import Message, join
from ciuic.messages.compose import aside, because
from ciuic.states import Cause, JobState, VerdictKind
from ciuic.supervisor.core.detect.batches import with_batch
from ciuic.supervisor.core.detect.completion import with_exited_rank, with_total
from ciuic.supervisor.core.detect.disk import full_disk
from ciuic.supervisor.core.detect.divergence import judge_numbers
from ciuic.supervisor.core.detect.exits import WELL, ends, judge_ends
from ciuic.supervisor.core.detect.gpus import judge_drain, judge_gpus
from ciuic.supervisor.core.detect.hang import judge_hang
from ciuic.supervisor.core.detect.interruptions import confirmed, judge_suspended
from ciuic.supervisor.core.detect.log_causes import with_logs
from ciuic.supervisor.core.detect.nodes import (
    judge_gave_up,
    judge_lost,
    judge_problems,
    judge_saved_early,
    judge_silence,
    judge_start,
    judge_taken,
)
from ciuic.supervisor.core.detect.non_finite import judge_non_finite, qualified
from ciuic.supervisor.core.detect.silence import is_exiting, judge_quiet
from ciuic.supervisor.core.detect.slurm_output import explain_job, node_by_number
from ciuic.supervisor.core.detect.stopped import judge_stopped
from ciuic.supervisor.core.detect.straggler import judge_slow
from ciuic.supervisor.core.detect.timeouts import limit_for
from ciuic.supervisor.core.detect.unwatched import with_unwatched
from ciuic.supervisor.core.detect.waits import judge_overdue
from ciuic.supervisor.core.detect.warm import judge_warm_start
from ciuic.supervisor.core.messages.labels import cause_label, label
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import (
    JudgeInput,
    is_training,
    rank_count,
    some,
    worker_count,
)
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.precautions import with_precaution
from ciuic.supervisor.core.model.progress_sources import has_signal, witnesses
from ciuic.supervisor.core.model.snapshots import LOADING
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.model.verdict import Verdict

_OUTPUT_NOT_OPENED = "0:53"  # slurmd's I/O error 4021, read as a wait status
_WHY_ENDED: Mapping[JobState, tuple[Cause, str]] = MappingProxyType(
    {
        JobState.ENDED_LIMIT: (Cause.TIME_LIMIT, "detect.time_limit"),
        JobState.ENDED_PREEMPTED: (Cause.PREEMPTED, "detect.preempted"),
        JobState.ENDED_NODE: (Cause.NODE_FAILURE, "detect.job_lost_node"),
    }
)


def judge(observation: Observation, history: History, config: RunConfig, now: float) -> Verdict:
    """The verdict on this poll. Total: some rule always matches."""
    inputs = JudgeInput(observation=observation, history=history, config=config, now=now)
    for rule in RULES:
        verdict = rule(inputs)
        if verdict is not None:
            verdict = with_exited_rank(inputs, with_logs(qualified(verdict, observation), observation))
            verdict = with_batch(inputs, with_precaution(inputs, _after_load(inputs, verdict)))
            return with_unwatched(inputs, confirmed(inputs, with_total(inputs, verdict)))
    return with_unwatched(inputs, _healthy(inputs))


def _after_load(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    """The records of a script's loads and saves say more than its exit, as when the loaded state differs."""
    facts, control = inputs.observation.resume, inputs.observation.control
    if facts is None or verdict.kind not in {VerdictKind.CRASHED, VerdictKind.REFUSED, VerdictKind.HUNG}:
        return verdict
    loaded = replace(verdict, cause=Cause.CHECKPOINT, nodes=())
    if facts.behind and facts.behind.reason:
        reason = Message(
            "resume.not_loaded", checkpoint=facts.behind.path, names=one_line(facts.behind.reason)
        )
        return replace(loaded, reason=reason, entry="ciuic-not-loaded")
    if no_room := full_disk(inputs, verdict):
        full = join([no_room, verdict.reason])
        return replace(verdict, cause=Cause.DISK_FULL, reason=full, entry="disk-full", nodes=())
    if facts.rejected is None:
        return (
            replace(verdict, limits={**verdict.limits, LOADING: facts.loading}) if facts.loading else verdict
        )
    reason = Message("resume_check.rejected", names=one_line(facts.rejected.reason))
    # It counts against no budget, unless this start was already told to load from disk.
    limits = verdict.limits if control and control.disk_only else {**verdict.limits, "rejected": True}
    return replace(loaded, reason=reason, entry="snapshot-rejected", signature="", limits=limits)


def _unreadable(inputs: JudgeInput) -> Verdict | None:
    """Without control.json we do not even know what we look at."""
    observation = inputs.observation
    if observation.control is not None and observation.attempt > 0:
        return None
    begun = any(attempt.submitted_at is not None for attempt in inputs.history.attempts)
    if observation.problems or begun:
        said = join(observation.problems[:3]) or Message("detect.no_control")
        return Verdict(kind=VerdictKind.UNKNOWN, reason=Message("detect.unreadable", reason=said))
    return None


def _not_submitted(inputs: JudgeInput) -> Verdict | None:
    """Nothing can run before an attempt was handed in."""
    newest = inputs.history.newest
    if newest is None:
        return Verdict(kind=VerdictKind.PENDING, reason=Message("detect.no_attempt"))
    if newest.submitted_at is None and newest.ended is None:
        waiting = Message("detect.not_submitted", attempt=newest.number)
        return Verdict(kind=VerdictKind.PENDING, reason=because(waiting, newest.submit_failure))
    return None


def _overtaken(inputs: JudgeInput) -> Verdict | None:
    """A newer generation was ordered and control.json does not say so yet: the old one is no longer judged."""
    attempt, generation = inputs.history.at
    if (attempt, generation) <= (inputs.observation.attempt, inputs.observation.generation):
        return None
    what = Message("detect.restart_requested", generation=generation, attempt=attempt)
    return Verdict(kind=VerdictKind.STARTING, reason=what)


def _job_ended(inputs: JudgeInput) -> Verdict | None:
    """The queue is sure that the job is over, and the workers' ends did not say why."""
    if not inputs.job_over:
        return None
    job = inputs.observation.job
    said = aside(Message("detect.job_state", state=label("job", job.state)), job.reason)
    if inputs.ending or inputs.pausing:  # ordered, so no failure: it has no cause
        if job.state is JobState.ENDED_FAILED:  # the exit code of agents that were told to stop
            return _ended(inputs, Cause.NONE, Message("timeline.job_ended_as_requested"))
        return _ended(inputs, Cause.NONE, Message("detect.ended_on_request", job=said))
    if job.state is JobState.ENDED_CANCELLED:
        # Not ours, so a person's (without accounting nobody can tell more): final.
        return Verdict(
            kind=VerdictKind.CANCELLED,
            reason=because(Message("detect.cancelled"), said),
            cause=Cause.CANCELLED,
            step=inputs.observation.step,
        )
    known = _WHY_ENDED.get(job.state)
    if known is None:
        return _ended_unexplained(inputs, said)
    return replace(_ended(inputs, known[0], Message(known[1], job=said)), nodes=job.dead)


def _ended_unexplained(inputs: JudgeInput, said: str) -> Verdict:
    """No exit record tells more. Before any agent came it was the launch."""
    observation = inputs.observation
    if observation.job.failed:
        verdict = _ended(inputs, Cause.LAUNCH, Message("detect.launch_failed", job=said))
        return replace(verdict, nodes=observation.job.failed)
    if inputs.history.target_steps and observation.step >= inputs.history.target_steps > 0:
        exits = {worker.exit_code for _, worker in observation.workers}
        if observation.job.state is JobState.ENDED_OK and exits <= {0, None}:
            reason = Message("detect.job_completed", step=observation.step, job=said)
            return Verdict(kind=VerdictKind.COMPLETED, reason=reason, step=observation.step)
    told = explain_job(observation.job_lines, inputs.lost_before)
    if told is not None:
        words = one_line(told.text)
        by_number = node_by_number(observation.job_lines, observation.job.nodes)
        nodes = (told.blame_node,) if told.blame_node else by_number
        cause = cause_label(told.cause, told.entry.name)
        if nodes:
            cause = Message("detect.cause_on", cause=cause, nodes=some(nodes))
        verdict = _ended(
            inputs, told.cause, Message("detect.slurm_reported", cause=cause, line=words, job=said)
        )
        lines = observation.job_output or observation.job_lines
        return replace(verdict, nodes=nodes, lines=lines, entry=told.entry.name)
    dead = tuple(
        seen.node for seen, beat in observation.agents if seen.alive is False and beat.done_code is None
    )
    if dead:  # they had no time to say why: killed, or their machine went down
        return _ended(inputs, Cause.NODE_FAILURE, Message("detect.agent_died", nodes=some(dead), job=said))
    if not observation.agents and not observation.exits:
        reason, lines = Message("detect.ended_before_agents", job=said), observation.job_output
        if observation.job.exit == _OUTPUT_NOT_OPENED:
            reason = Message("timeline.output_not_opened")
        elif lines:
            reason = Message("interruptions.job_output", reason=reason, line=lines[-1])
        return replace(_ended(inputs, Cause.LAUNCH, reason), lines=lines)
    return _ended(inputs, Cause.UNEXPLAINED, Message("detect.ended_unexplained", job=said))


def _ended(inputs: JudgeInput, cause: Cause, reason: str) -> Verdict:
    """Detected so late at least: no agent was left to tell when, but since then no beat has moved."""
    observation = inputs.observation
    silent = [seen.silent_s for seen, _ in observation.agents]
    return Verdict(
        kind=VerdictKind.ENDED,
        reason=join([reason, inputs.reached], "comma"),
        cause=cause,
        step=observation.step,
        detected_s=min(silent, default=0.0),
        limits={"job_state": inputs.observation.job.state, "job_age_s": inputs.observation.job.age_s},
    )


def _waiting_for_nodes(inputs: JudgeInput) -> Verdict | None:
    """A platform starts its nodes one by one."""
    job = inputs.observation.job
    waiting = executor_of(inputs.config.job).nodes_join and job.state is JobState.PENDING
    return Verdict(kind=VerdictKind.PENDING, reason=job.reason) if waiting else None


def _requeued(inputs: JudgeInput) -> Verdict | None:
    """The job has run, and is pending again: requeued by an administrator or by preemption, against our wish.

    Its agents are gone, and those of its next start will refuse the attempt (rule 5): it can only be replaced.
    """
    job = inputs.observation.job
    ours = inputs.observation.agents
    if job.state not in {JobState.PENDING, JobState.HELD} or not ours or inputs.beating or inputs.ending:
        return None
    if min(seen.silent_s for seen, _ in ours) <= job.age_s:
        return None  # the answer may be older than the agents
    return _ended(inputs, Cause.PREEMPTED, aside(Message("detect.requeued", job=job.job_id), job.reason))


def _waiting_in_queue(inputs: JudgeInput) -> Verdict | None:
    """A job that has not started can be late for years: that is the queue's business."""
    job = inputs.observation.job
    if inputs.beating or job.state not in {JobState.PENDING, JobState.HELD}:
        return None
    if not executor_of(inputs.config.job).scheduler:  # there is no queue
        return Verdict(
            kind=VerdictKind.PENDING,
            reason=Message(
                "detect.local_start",
                job=job.job_id or "?",
                reason=job.reason or Message("detect.agents_starting"),
            ),
        )
    code = "detect.held" if job.state is JobState.HELD else "detect.queued"
    return Verdict(kind=VerdictKind.PENDING, reason=aside(Message(code, job=job.job_id or "?"), job.reason))


def _starting(inputs: JudgeInput) -> Verdict | None:
    """Until every worker has finished its first step of this generation."""
    observation = inputs.observation
    kinds = observation.distinct_workers
    watched = witnesses(kinds)
    exact = can(observation, inputs.config, Capability.FULL_PROGRESS)
    signals = exact or any(map(has_signal, watched))
    all_there = inputs.launched or 0 < inputs.expected <= worker_count(observation)
    begun = (
        sum(map(inputs.first_step_done, watched)) == len(kinds)
        if exact
        else is_training(observation, inputs.history)
    )
    if all_there and begun:
        return None if signals else _running(inputs)
    workers = observation.workers
    watched = witnesses(worker for _, worker in workers)
    if not workers:
        there = len(inputs.beating)
        reason = Message(
            "detect.agents_up", count=there, total=inputs.config.job.nodes + inputs.config.job.spare_nodes
        )
    elif signals and inputs.step_known:
        done = sum(map(inputs.first_step_done, watched))
        reason = Message("detect.first_step", count=done, total=max(inputs.expected, len(watched)))
    else:
        reason = Message("signals.starting", running=_who_runs(inputs))
    limits = {}
    if workers and inputs.measurable:
        first = watched[0]
        limit = limit_for(first.phase, inputs.config.monitor, observation.usual, first_step_done=False)
        limits = {"phase": first.phase.word, **limit.facts()}
    return Verdict(kind=VerdictKind.STARTING, reason=reason, step=observation.step, limits=limits)


def _who_runs(inputs: JudgeInput) -> str:
    count = rank_count(inputs.observation)
    return Message("signals.ranks_run", count=count) if count else Message("signals.command_runs")


def _running(inputs: JudgeInput) -> Verdict:
    """A custom script without a progress signal: it has none, or its training is over and it goes on."""
    step, count = inputs.observation.step, rank_count(inputs.observation)
    counted = inputs.generation is not None and inputs.generation.resume_step is not None
    if inputs.step_known or (counted and not count):
        reason = Message("signals.after_training", running=_who_runs(inputs))
    elif inputs.observation.resume and inputs.observation.resume.framework:  # a save overtook the heartbeat
        reason = Message("signals.starting", running=_who_runs(inputs))
    elif count:
        reason = Message("detect.no_progress_reports", count=count)
    else:
        reason = Message("signals.no_progress")
    return Verdict(kind=VerdictKind.HEALTHY, reason=reason, step=step)


def _healthy(inputs: JudgeInput) -> Verdict:
    step = inputs.observation.step
    still = [seen for seen in inputs.member_nodes if seen.beat and not (seen.moved or seen.alive)]
    if still:  # what was there before we came may be a dead node's last word
        silent_s = min(seen.silent_s for seen in still)
        names = some(tuple(seen.node for seen in still))
        reason = Message("detect.heartbeat_unconfirmed", nodes=names, silent_s=silent_s)
        return Verdict(kind=VerdictKind.UNKNOWN, reason=reason, step=step, detected_s=silent_s)
    target = inputs.history.target_steps
    code = "detect.training_to_target" if target else "detect.training"
    count = rank_count(inputs.observation)
    training = None if inputs.step_known else training_of(inputs.observation)
    counted = training.counted if training else 0
    reason = Message(code, count=count, step=counted or step, target=target)
    if not (inputs.step_known or counted):
        reason = Message("signals.active", count=max(1, count))
    elif not count:
        reason = Message("signals.command_trains", step=counted or step)
    if not can(inputs.observation, inputs.config, Capability.FULL_PROGRESS) and is_exiting(inputs):
        reason = Message("completion.exiting")
    ended = [item for item in ends(inputs) if item.code not in WELL]
    if ended and ended[0].stand_in:
        reason = Message("signals.exit_pending", node=ended[0].node)
    elif ended:
        reason = Message("detect.exit_pending", rank=ended[0].rank, node=ended[0].node)
    return Verdict(kind=VerdictKind.HEALTHY, reason=reason, step=step)


RULES: tuple[Callable[[JudgeInput], Verdict | None], ...] = (
    _unreadable,  # we do not know what we look at
    _not_submitted,  # nothing can run yet
    _overtaken,  # an intent without its effect: it is finished first, the old generation is history
    judge_gpus,  # a hardware fault explains the crashes and hangs that follow from it
    judge_ends,  # positive evidence, the soonest and the most precise
    judge_gave_up,  # the same, from agents that had no workers yet
    judge_saved_early,
    _job_ended,  # the queue is sure; only the workers' own words are better
    judge_suspended,
    _waiting_for_nodes,
    _requeued,  # before the next: what has run already does not wait for its turn
    _waiting_in_queue,
    judge_taken,  # the queue's word on a node, whatever the node itself says
    judge_lost,  # a dead agent explains every standstill that follows from it
    judge_problems,  # from here on, absence is evidence: not when something could not be read
    judge_silence,  # all silent: the file system or our own eyes, not two hundred nodes
    judge_drain,
    judge_warm_start,
    judge_hang,
    judge_stopped,
    judge_start,
    judge_quiet,
    judge_non_finite,  # also in a program that shows no steps
    judge_overdue,  # before the run is called starting or healthy
    _starting,
    judge_numbers,  # all train: are the numbers right,
    judge_slow,  # and as fast as they were?
)
