"""Submitting attempts and answering failures, the cheapest way first."""

from ciuic.config.executors import executor_of
from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.outage import outage
from ciuic.formats.snapshots.preservation import Ending
from ciuic.messages import Message, code_of, join
from ciuic.states import JobState, RunState, VerdictKind
from ciuic.supervisor.core.alerting import failures
from ciuic.supervisor.core.detect.evidence import order_for
from ciuic.supervisor.core.detect.non_finite import KEY, last_finite
from ciuic.supervisor.core.model.actions import Action, Prepare, Submit, Wait
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import some
from ciuic.supervisor.core.model.observation import Neighbour
from ciuic.supervisor.core.model.snapshots import cannot_write, distrust, restart_step
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.policy import resuming, storm
from ciuic.supervisor.core.policy.budget import backoff, jittered, restart_at
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands.requests import newest_checkpoint
from ciuic.supervisor.core.policy.commands.sigterm import leave_to_platform, pause_without_nodes
from ciuic.supervisor.core.policy.conditions import slurm_silent
from ciuic.supervisor.core.policy.dumps import evidence_first
from ciuic.supervisor.core.policy.flush import flush_first, lost_work, room_was_made
from ciuic.supervisor.core.policy.guards import waits_for_variables
from ciuic.supervisor.core.policy.integrity import stop_without_replacement
from ciuic.supervisor.core.policy.nodes.placement import (
    awaited,
    excluded,
    held_by_dead_nodes,
    members_in_place,
    out_of_gpus,
    reduction_in_place,
    to_be_replaced,
    why_not_in_place,
)
from ciuic.supervisor.core.policy.rollback import roll_back, stop_or_go
from ciuic.supervisor.core.policy.skipping import skip_instead
from ciuic.supervisor.core.policy.terminate import LEAVE_S, close, end_job, ending

_SUBMIT_FIRST_S = 5.0


def submit_again(case: DecisionInput) -> tuple[Action, ...]:
    """The newest attempt's submission failed or is in doubt: the same number once more, after a wait."""
    newest = case.newest
    assert newest is not None
    if newest.submit_impossible:
        if code_of(newest.submit_failure) in {"allocation.ended", "allocation.ending"}:
            alert = failures._allocation_over(case.history, newest.submit_failure)  # noqa: SLF001
            return (*case.tell(alert), *case.state(RunState.PAUSED, newest.submit_failure))
        reason = Message("policy.cannot_submit", reason=newest.submit_failure)
        alert = failures.stopped_before_start(case.history, case.config, reason)
        return (*case.tell(alert), *case.state(RunState.FAILED, reason))
    tries, failed_at = newest.submit_failures, newest.submit_failed_at
    again = Submit(attempt=newest.number, reason=newest.reason, exclude=newest.exclude)
    if waits_for_variables(case.history):
        return (again,)
    policy = case.config.supervisor
    wait = backoff(tries, max(_SUBMIT_FIRST_S, policy.backoff_s), policy.backoff_max_s)
    wait = jittered(wait, f"{case.history.run} {newest.number} submission {tries}")
    if failed_at is not None and failed_at <= case.now < failed_at + wait:
        return (
            Wait(until=failed_at + wait, reason=Message("policy.resubmit", reason=newest.submit_failure)),
        )
    return (again,)


def submit_next(case: DecisionInput) -> tuple[Action, ...]:
    """The newest attempt is over: a new one, when its failure has earned it."""
    newest, failure = case.newest, case.failure
    assert newest is not None
    # Only `resume` makes a run with an ended attempt pending: the old failure is forgiven.
    if case.history.state is RunState.PENDING or failure is None:
        reason = case.history.reason or Message("policy.attempt_ended")
        return (Submit(attempt=case.next_attempt, reason=reason, exclude=excluded(case)),)
    stop = stop_or_go(case.history, failure, case.config)
    if stop:
        return skip_instead(case, failure, stop) or _give_up(case, failure, stop)
    return resuming.stop_without_method(case, failure) or _new_attempt(case, failure)


def _new_attempt(case: DecisionInput, failure: Judged) -> tuple[Action, ...]:
    order = Submit(attempt=case.next_attempt, reason=failure.reason, exclude=excluded(case))
    return _when_due(case, failure, order)


def answer_failure(case: DecisionInput, failure: Judged) -> tuple[Action, ...]:
    """The newest generation has failed: stop, or restart in place, or end the job for a new attempt."""
    cured = cannot_write(failure) and room_was_made(case)
    stop = None if cured else stop_or_go(case.history, failure, case.config)
    if (
        not stop and executor_of(case.config.job).nodes_join and out_of_gpus(case)
    ):  # it may find other machines
        return evidence_first(case, failure) or flush_first(case) or leave_to_platform(case, failure.reason)
    stop = stop or out_of_gpus(case) or stop_without_replacement(case, failure)
    if stop:
        return (
            skip_instead(case, failure, stop)
            or evidence_first(case, failure)
            or flush_first(case)
            or _give_up(case, failure, stop)
        )
    if stopping := resuming.stop_without_method(case, failure):
        return evidence_first(case, failure) or stopping
    return _restart(case, failure)


def _restart(case: DecisionInput, failure: Judged) -> tuple[Action, ...]:
    recovering = case.state(RunState.RECOVERING, failure.reason)
    if case.job_over or held_by_dead_nodes(case):
        told = _told(case, failure, "attempt")
        return (*told, *recovering, *close(case, failure.reason), *_new_attempt(case, failure))
    members = members_in_place(case, failure)
    if members:
        smaller = reduction_in_place(case, failure)
        order = Prepare(
            attempt=failure.attempt,
            generation=failure.generation + 1,
            members=members,
            reason=failure.reason,
            evidence=order_for(failure),
            reduced=smaller.text,
            micro_batch=smaller.micro_batch,
        )
        told = _told(case, failure, "in-place", smaller.text)
        lasts = len(outage(case.history)) > 1  # the job may not outlive the wait
        ending = Ending.INTERRUPTED if lasts or distrust(case.history) else Ending.NONE
        return (*told, *recovering, *(flush_first(case, ending) or _when_due(case, failure, order)))
    if absent := to_be_replaced(case, failure):
        return _await_replacement(case, failure, absent)
    first = evidence_first(case, failure)
    if first:
        return first
    late = awaited(case, failure)
    if late:
        reason = Message("policy.await_heartbeat", nodes=some(late))
        return (*recovering, Wait(until=case.now + case.config.monitor.beat_s, reason=reason))
    return (*_told(case, failure, "attempt"), *recovering, *(flush_first(case) or _leave(case, failure)))


def _await_replacement(case: DecisionInput, failure: Judged, absent: tuple[str, ...]) -> tuple[Action, ...]:
    """The attempt stays, with the snapshots in its memory. They are also written, in case the other nodes go too."""
    reason = Message("platform.waiting", nodes=some(absent), count=len(absent), total=case.config.job.nodes)
    lost = any(seen.node in absent and not case.is_fresh(seen) for seen, _ in case.observation.agents)
    wait = Wait(until=case.now + case.config.monitor.beat_s, reason=reason)
    return pause_without_nodes(case, reason, case.failed_at) or (
        *_told(case, failure, "replacement" if lost else "in-place"),
        *case.state(RunState.RECOVERING, failure.reason),
        *((lost and flush_first(case)) or (wait,)),
    )


def _leave(case: DecisionInput, failure: Judged) -> tuple[Action, ...]:
    """The job must end before a new attempt may start. Only what the queue is sure of ends anything."""
    since = case.since_failure_s
    match case.job_state:
        case JobState.UNKNOWN | JobState.GONE:
            told: tuple[Action, ...] = ()
            if since >= case.config.monitor.unknown_alert_s:
                told = case.alert([slurm_silent(case, since)])
            return (
                *told,
                Wait(
                    until=case.now + case.config.supervisor.queue_s,
                    reason=Message("policy.job_state_unknown"),
                ),
            )
        case JobState.ENDING:
            return ending(case, case.failed_at)
        case _ if failure.verdict == VerdictKind.SAVED and 0 <= since < LEAVE_S and not case.deserted:
            return (Wait(until=case.failed_at + LEAVE_S, reason=Message("policy.await_agents")),)
        case JobState.RUNNING if (
            failure.verdict != VerdictKind.HUNG and 0 <= since < case.observation.job.age_s
        ):
            # A person's cancel kills workers first. Ending the job before the queue was asked again would make
            # that cancel look like ours, and the run would be submitted again against the person's will.
            return (
                Wait(
                    until=case.failed_at + case.observation.job.age_s,
                    reason=Message("policy.await_job_state"),
                ),
            )
        case _:
            why = why_not_in_place(case, failure)
            return end_job(case, Message("policy.new_attempt", why=why, reason=failure.reason))


def _when_due(case: DecisionInput, failure: Judged, action: Submit | Prepare) -> tuple[Action, ...]:
    """The action, or the wait that comes before it."""
    at = restart_at(case.history, failure, case.failed_at, case.config.supervisor, case.now)
    if at > case.now:
        return (Wait(until=at, reason=Message("policy.backoff", reason=failure.reason)),)
    mine = Neighbour(run=case.history.run, cause=failure.cause, failed_at=case.failed_at)
    held = storm.hold(mine, case.observation.neighbours, case.config.supervisor, case.now)
    if held is not None:
        return (held,)
    return (*roll_back(case, failure), action)


def _give_up(case: DecisionInput, failure: Judged, stop: Stop) -> tuple[Action, ...]:
    recorded = can(case.observation, case.config, Capability.RESUME_RECORD)
    known = recorded or (case.observation.checkpoint is not None and case.history.resume_method == "hook")
    saved = newest_checkpoint(case.observation) if known and "verified" not in failure.limits else ""
    reason = stop.en
    if KEY in failure.limits:
        saved = last_finite(case.observation.resume)
        reason = join([reason, saved])
    if loss := lost_work(case):
        reason, saved = join([reason, loss]), join([loss, saved], "lines")
    alert = failures.stopped(case.history, case.config, failure, stop, saved)
    return resuming.await_records(case) or (*case.tell(alert), *case.state(RunState.FAILED, reason))


def _told(case: DecisionInput, failure: Judged, way: str, reduced: str = "") -> tuple[Action, ...]:
    """Told before the effect: killed in between, nobody stays uninformed."""
    avoided = tuple(case.suspects[node] for node in failure.nodes if node in case.suspects)
    history, observation, config = case.history, case.observation, case.config
    snapshot = restart_step(history, observation, replicated=config.checkpoint.memory_replicate)
    alert = failures.failed(
        history,
        config,
        failure,
        way,
        observation.checkpoint,
        case.next_attempt,
        avoided,
        restart=failures.Restart(
            snapshot=None if case.job_state is JobState.ENDING else snapshot,
            reduced=reduced,
            takes_snapshots=can(observation, config, Capability.SNAPSHOTS),
        ),
    )
    return case.tell(alert)
