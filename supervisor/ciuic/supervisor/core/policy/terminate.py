"""Ending jobs: politely, then by force, and closing the attempt once the queue is sure."""

from ciuic.formats.journal.events import AttemptEnded
from ciuic.formats.snapshots.preservation import Ending
from ciuic.messages import Message, code_of
from ciuic.states import JobState, RunState
from ciuic.supervisor.core.alerting import warnings
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.actions import Action, Cancel, Wait
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands.sigterm import LEFT_TO_PLATFORM, NODES_MISSING
from ciuic.supervisor.core.policy.flush import flush_first

FORCE_S = 60.0
_BATCH_S = 30.0  # for a completed run's batch script to exit; it cannot if its node is lost
STUCK_S = 900.0
LEAVE_S = 600.0  # agents leave together within this time after the first is done


def end_job(case: DecisionInput, reason: str, ending: Ending = Ending.INTERRUPTED) -> tuple[Action, ...]:
    """Bring the newest attempt's job to its end. Each stage once: the alerts in the journal are the memory.

    Killed between the intent and its effect, the job is not told until the next stage: a minute late, and no harm.
    """
    attempt = case.newest
    assert attempt is not None
    if attempt.cancel is None or attempt.cancelled_at is None:
        return flush_first(case, ending) or (Cancel(attempt=attempt.number, reason=reason),)
    waited = case.now - attempt.cancelled_at
    if ending is Ending.FINISHED and _BATCH_S <= waited < FORCE_S:
        return (Cancel(attempt=attempt.number, reason=reason, force=True),)
    for after_s, key in ((STUCK_S, "stuck"), (FORCE_S, "forced")):
        told = case.tell(warnings.will_not_end(case.history, attempt.number, key, waited))
        if waited >= after_s and told:
            forced = Cancel(
                attempt=attempt.number,
                reason=Message("policy.force", reason=reason, seconds=waited),
                force=True,
            )
            return (forced, *told)
    return (
        Wait(
            until=case.now + FORCE_S,
            reason=Message("policy.await_cancel", attempt=attempt.number, reason=reason),
        ),
    )


def ending(case: DecisionInput, since: float) -> tuple[Action, ...]:
    """Nothing makes a job that is ending end sooner. When it takes too long people are told."""
    attempt = case.newest
    assert attempt is not None
    waited = case.now - since
    told: tuple[Action, ...] = ()
    if waited >= STUCK_S:
        told = case.tell(warnings.will_not_end(case.history, attempt.number, "stuck", waited))
    return (*told, Wait(until=case.now + case.config.supervisor.queue_s, reason=Message("policy.job_ending")))


def close(case: DecisionInput, reason: str) -> tuple[Action, ...]:
    """Record that the job is over. The run's state was recorded before: after `resume` it must not read as pending."""
    attempt = case.newest
    assert attempt is not None
    word = case.observation.job.state if case.seen and case.job_over else JobState.GONE
    return (AttemptEnded(attempt=attempt.number, job_state=word, reason=reason),)


def clean_up(case: DecisionInput) -> tuple[Action, ...]:
    """The run is over: what is left of its job goes, at its own pace where that is enough."""
    attempt = case.newest
    if attempt is None or attempt.ended is not None:
        return ()
    if case.unborn and attempt.submit_impossible:
        return close(case, Message("policy.never_submitted"))
    if case.job_over and not case.may_have_gone_in:
        return close(case, case.observation.job.reason or Message("policy.job_ended"))
    if case.job_state.alive:
        return _let_go(case)
    return (
        () if case.unborn else (Wait(until=case.now + FORCE_S, reason=Message("policy.job_state_unknown")),)
    )


def _let_go(case: DecisionInput) -> tuple[Action, ...]:
    state, since = case.history.state, case.history.state_at
    leaves_by_itself = state in {RunState.COMPLETED, RunState.PAUSED} and code_of(
        case.history.reason
    ) not in {NODES_MISSING, LEFT_TO_PLATFORM}
    if leaves_by_itself and 0 <= case.now - since < LEAVE_S and not case.deserted:
        return (Wait(until=since + LEAVE_S, reason=Message("policy.await_agents")),)
    if case.job_state is JobState.ENDING:
        return (Wait(until=case.now + FORCE_S, reason=Message("policy.job_ending")),)
    final = {RunState.COMPLETED: Ending.FINISHED, RunState.CANCELLED: Ending.CANCELLED}
    reason = Message("request.state", state=label("state", state))
    return end_job(case, reason, final.get(state, Ending.INTERRUPTED))
