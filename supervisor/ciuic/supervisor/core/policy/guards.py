"""Whether a run still needs managing, and which actions an observation permits."""

from ciuic.config import RunConfig
from ciuic.config.sections.run import Metadata
from ciuic.formats.journal.history import History
from ciuic.messages import code_of
from ciuic.states import JobState, RunState
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.slurm_polling import needs_no_queue, silent


def wished(config: RunConfig, history: History, observation: Observation) -> RunConfig:
    """A run that is left alone is still paused, resumed or cancelled when its owner asks for it."""
    resuming = (
        history.state is RunState.PENDING and history.newest is not None and history.newest.ended is not None
    )
    asked = any(not request.kind.only_told for request in observation.requests)
    if config.metadata.watched or not (asked or resuming):
        return config
    return config.model_copy(update={"metadata": Metadata()})


def over(history: History) -> bool:
    """Final, nothing of it runs, and everything was told."""
    return ended(history) and not history.outbox


def ended(history: History) -> bool:
    """Final, and nothing of it runs."""
    newest = history.newest
    at_rest = newest is None or newest.ended is not None or newest.submitted_at is None
    return history.state.final and at_rest


def waits_for_variables(history: History) -> bool:
    """The newest attempt is not submitted, because the supervisor lacks a variable that the run withholds."""
    newest = history.newest
    if newest is None or newest.ended is not None or history.state.final:
        return False
    return code_of(newest.submit_failure) == "run_command.waits_for_variables"


def allowed(
    actions: tuple[do.Action, ...], observation: Observation, *, complete: bool
) -> tuple[do.Action, ...]:
    """What may be done of this: before the first complete poll, what rests on nothing that was not seen.

    A queue that stays silent (a supervisor started without Slurm's configuration) holds up only what needs it.
    """
    if complete or (silent(observation) and needs_no_queue(actions, observation)):
        return actions
    return tuple(action for action in actions if _harmless(action))


def _harmless(action: do.Action) -> bool:
    """To say that nothing can be seen, and to tell people."""
    unseen = isinstance(action, do.SetState) and action.state is RunState.UNKNOWN
    return unseen or isinstance(action, do.Tell)


def complete(observation: Observation) -> bool:
    """Whether this poll saw what an action must rest on: the control file (or surely none) and the queue's word."""
    readable = observation.control is not None or not observation.problems
    return readable and observation.job.state is not JobState.UNKNOWN


def judged(history: History, observation: Observation) -> bool:
    """Whether this generation's failure is in the journal already, or has no place there: its attempt never had a job."""
    attempt = history.attempt(observation.attempt)
    if attempt is None or attempt.submit_impossible:
        return True
    generation = attempt.generation(observation.generation)
    return generation is not None and generation.failure is not None
