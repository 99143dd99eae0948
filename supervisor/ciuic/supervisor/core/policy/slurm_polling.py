"""When Slurm is polled sooner than usual, and which actions are safe while it does not answer."""

from ciuic.formats.journal.events import (
    Body,
    BoundsSet,
    ColdRestart,
    GenerationWent,
    QueueAnswered,
    QueueSilent,
)
from ciuic.formats.journal.history import History
from ciuic.states import JobState, VerdictKind
from ciuic.supervisor.core.detect.interruptions import job_terminated, looks_stopped
from ciuic.supervisor.core.model.actions import (
    Action,
    Answer,
    Flush,
    PassOn,
    Prepare,
    SetState,
    TakeEvidence,
    Tell,
    Wait,
)
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.case import DecisionInput

SILENT_S = 30.0  # a controller under load takes ten

# They reach agents through the run directory, or only people: nothing of them is the queue's.
_WITHIN_THE_JOB = (
    Prepare,
    ColdRestart,
    GenerationWent,
    BoundsSet,
    TakeEvidence,
    Flush,
    PassOn,
    Answer,
    Tell,
    Wait,
)


def silent(observation: Observation) -> bool:
    """Whether the queue has said nothing for too long to be waited for."""
    return observation.job.state is JobState.UNKNOWN and observation.job.age_s >= SILENT_S


def new_events(history: History, observation: Observation) -> tuple[Body, ...]:
    """That it is silent, once; and that it answers again."""
    job = observation.job
    if history.queue_silent is None:
        told = QueueSilent(reason=job.reason, silent_s=round(job.age_s, 1))
        return (told,) if silent(observation) else ()
    return () if job.state is JobState.UNKNOWN else (QueueAnswered(),)


def needs_no_queue(actions: tuple[Action, ...], observation: Observation) -> bool:
    """Whether all of this stays within a job whose agents are seen to beat: its nodes are ours whatever the queue says.

    Only all of it: an order that is carried out without the one before it is another order.
    """
    beats = any(seen.moved and seen.beat is not None for seen in observation.nodes)
    return beats and observation.control is not None and all(_within_the_job(item) for item in actions)


def _within_the_job(action: Action) -> bool:
    if isinstance(action, SetState):
        return not action.state.final
    return isinstance(action, _WITHIN_THE_JOB)


_PATIENCE_S = 60.0  # what the queue has not said by then is not hurried by asking


def waits_for_queue(case: DecisionInput) -> bool:
    """Whether a failure is unanswered, a job was told to end, or all agents have just fallen silent together."""
    newest = case.newest
    if newest is None or newest.ended is not None or not case.seen or case.job_over:
        return False
    if case.observation.job.suspended and newest.cancel is None:  # until it is seen to go on
        return bool(case.observation.agents) and all(
            case.is_fresh(seen) for seen, _ in case.observation.agents
        )
    waited = [case.since_failure_s] if case.failure is not None else []
    if newest.cancelled_at is not None:
        waited.append(case.now - newest.cancelled_at)
    look = JudgeInput(observation=case.observation, history=case.history, config=case.config, now=case.now)
    if case.verdict.kind is VerdictKind.SAVED or job_terminated(look):
        waited.append(case.observation.exits_seen_s or 0.0)
    if looks_stopped(look):
        waited.append(max(seen.silent_s for seen in look.member_nodes))
    return any(0 <= since_s < _PATIENCE_S for since_s in (*waited, _silent_together_s(case)))


def _silent_together_s(case: DecisionInput) -> float:
    """For how long no agent of this attempt has been seen to live; negative while one is."""
    ours = [seen.silent_s for seen, _ in case.observation.agents]
    return min(ours) - case.fresh_s if ours else -1.0
