"""Journal events for the time in which Slurm has suspended a job."""

from ciuic.formats.journal.events import Body, JobSuspended, SuspensionEnded
from ciuic.formats.journal.history import History
from ciuic.states import JobState
from ciuic.supervisor.core.model.observation import Observation


def new_events(history: History, observation: Observation, now: float) -> tuple[Body, ...]:
    """The start and the end of a suspension. A new supervisor confirms one that it finds open."""
    attempt, job = history.newest, observation.job
    if attempt is None or attempt.ended or attempt.number != observation.attempt:
        return ()
    if job.suspended:
        begun = JobSuspended(attempt=attempt.number, since_s=round(_stopped_s(observation), 3))
        return () if attempt.suspension_watched else (begun,)
    if attempt.suspended_at is None or job.state is JobState.UNKNOWN:
        return ()
    seconds = max(0.0, now - attempt.suspended_at) if attempt.suspension_watched else 0.0
    return (SuspensionEnded(attempt=attempt.number, suspended_s=round(seconds, 3)),)


def _stopped_s(observation: Observation) -> float:
    """For how long the workers of all nodes have been stopped, which Slurm reports only at the next poll."""
    stopped = (
        seen.silent_s + max(worker.stopped_s or 0.0 for worker in beat.workers)
        for seen, beat in observation.agents
        if beat.workers
    )
    return min(stopped, default=0.0)
