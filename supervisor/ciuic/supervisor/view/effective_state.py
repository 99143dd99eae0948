"""The state that a supervisor would record for an observation, and the actions that it would take."""

from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.config.sections.run import Metadata
from ciuic.formats.journal.events import Body, Event, StateChanged
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply, fold
from ciuic.states import RunState, VerdictKind
from ciuic.supervisor.core.model.actions import Action, SetState
from ciuic.supervisor.core.model.dating import happened_at
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.status import idle_s
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy import observed_events
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.guards import judged
from ciuic.supervisor.view.last_poll import PollResult
from ciuic.supervisor.view.load import Reading

# What a poll tells by itself. That a run recovers, or has failed for good, is only true once somebody acts on it.
_SEEN = frozenset({RunState.STARTING, RunState.RUNNING, RunState.UNKNOWN, RunState.COMPLETED})


def coming(reading: Reading, now: float) -> tuple[Action, ...]:
    """The actions that a supervisor would take now."""
    history = with_failure(reading.history, reading.observation, reading.verdict, now)
    return decide(history, reading.observation, reading.verdict, reading.config, now)


def snapshot(reading: Reading, now: float, *, supervised: bool = False) -> PollResult:
    """A reading in the form that the daemon publishes. The recorded state counts only while a supervisor updates it."""
    history, observation, verdict = reading.history, reading.observation, reading.verdict
    current = supervised and reading.config.managed
    return PollResult(
        at=now,
        observation=observation,
        verdict=verdict,
        actions=(),
        config=reading.config,
        state=history.state
        if current
        else state_seen(history, observation, verdict, reading.config, now) or history.state,
        logged_step=reading.logged_step,
    )


def state_seen(
    history: History, observation: Observation, verdict: Verdict, config: RunConfig, now: float
) -> RunState | None:
    """The state that this poll shows, whatever was recorded; None: it shows no other."""
    known = with_failure(history, observation, verdict, now)
    if known.state.final:
        return None
    if verdict.kind is VerdictKind.UNKNOWN:  # a supervisor doubts for a while: it looks again
        return RunState.UNKNOWN
    actions = decide(known, observation, verdict, _cared_for(config), now)
    states = [action.state for action in actions if isinstance(action, SetState) and action.state in _SEEN]
    if states:
        return states[-1]
    began = known.state in {RunState.PENDING, RunState.STARTING} and verdict.failed  # it waits no longer
    return RunState.RUNNING if began else None


def with_failure(history: History, observation: Observation, verdict: Verdict, now: float) -> History:
    """The history with an observed failure that is not recorded yet. It dates from the last progress."""
    if not verdict.failed or judged(history, observation):
        return history
    idle, _ = idle_s(observation) or (0.0, 0.0)
    body = judgement(observation, replace(verdict, detected_s=max(verdict.detected_s, idle)))
    return fold([Event(seq=0, time=now, epoch=history.epoch, body=body)], history)


def _unrecorded(history: History, shown: PollResult) -> tuple[Event, ...]:
    """The events that a supervisor would record for this poll, as far as the agents tell when they happened."""
    observation, verdict, now = shown.observation, shown.verdict, shown.at
    found: list[Event] = []

    def add(body: Body | None) -> None:
        nonlocal history
        if body and (at := happened_at(body, history, observation, now)):
            found.append(Event(seq=0, time=now, epoch=history.epoch, body=replace(body, happened_at=at)))
            history = apply(history, found[-1])

    for body in observed_events.new_events(history, observation):
        add(body)
    add(observed_events.recovered(history, observation, now))
    if verdict.failed and not judged(history, observation):
        add(judgement(observation, verdict))
    elif shown.state and shown.state is not history.state:
        add(StateChanged(state=shown.state, reason=verdict.reason))
    return tuple(found)


def _cared_for(config: RunConfig) -> RunConfig:
    """The configuration as if the run were neither left alone nor only observed: no state of such a run is recorded."""
    policy = config.supervisor.model_copy(update={"observe_only": False})
    return config.model_copy(update={"supervisor": policy, "metadata": Metadata()})
