"""What a supervisor would make of what one look saw: what it would do, and the state that it would record."""

from dataclasses import replace

from contract.config import RunConfig
from contract.config.sections.run import Metadata
from contract.journaling.events import Event
from contract.journaling.history import History
from contract.journaling.replay import fold
from contract.states import RunState, VerdictKind
from supervisor.core.model.actions import Action, SetState
from supervisor.core.model.observation import Observation
from supervisor.core.model.serialization import judgement
from supervisor.core.model.verdict import Verdict
from supervisor.core.policy.decide import decide
from supervisor.core.policy.guards import judged
from supervisor.view.load import Reading

# What a look tells by itself. That a run recovers, or has failed for good, is only true once somebody acts on it.
_SEEN = frozenset({RunState.STARTING, RunState.RUNNING, RunState.UNKNOWN, RunState.COMPLETED})


def coming(reading: Reading, now: float) -> tuple[Action, ...]:
    """What a supervisor would do at this look; a failure that nobody has recorded yet is recorded first."""
    return decide(recorded(reading, now), reading.observation, reading.verdict, reading.config, now)


def as_seen(reading: Reading, now: float) -> Reading:
    """The reading of a run whose state nobody keeps true, with the state that this look shows."""
    state = state_seen(reading.history, reading.observation, reading.verdict, reading.config, now)
    if state is None:
        return reading
    return replace(reading, history=replace(reading.history, state=state, reason=reading.verdict.reason))


def state_seen(
    history: History, observation: Observation, verdict: Verdict, config: RunConfig, now: float
) -> RunState | None:
    """The state that this look shows, whatever was recorded; None: it shows no other."""
    known = _with_failure(history, observation, verdict, now)
    if known.state.final:
        return None
    if verdict.kind is VerdictKind.UNKNOWN:  # a supervisor doubts for a while: it looks again
        return RunState.UNKNOWN
    actions = decide(known, observation, verdict, _cared_for(config), now)
    states = [action.state for action in actions if isinstance(action, SetState) and action.state in _SEEN]
    if states:
        return states[-1]
    began = known.state is RunState.PENDING and verdict.failed  # what has failed waits in no queue
    return RunState.RUNNING if began else None


def kept_true(config: RunConfig) -> bool:
    """Whether a supervisor records the run's state: not of one that it leaves alone, or only observes."""
    return config.metadata.watched and not config.supervisor.observe_only


def recorded(reading: Reading, now: float) -> History:
    """The history with the failure that this look shows."""
    return _with_failure(reading.history, reading.observation, reading.verdict, now)


def _with_failure(history: History, observation: Observation, verdict: Verdict, now: float) -> History:
    if not verdict.failed or judged(history, observation):
        return history
    body = judgement(observation, verdict)
    return fold([Event(seq=0, time=now, epoch=history.epoch, body=body)], history)


def _cared_for(config: RunConfig) -> RunConfig:
    """The configuration as if the run were neither left alone nor only observed: no state of such a run is recorded."""
    policy = config.supervisor.model_copy(update={"observe_only": False})
    return config.model_copy(update={"supervisor": policy, "metadata": Metadata()})
