"""When an observed event happened, from the ages in a heartbeat. No decision may rest on these times (rule 7)."""

from dataclasses import replace

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.times import TIMES
from ciuic.states import RunState
from ciuic.supervisor.core.model.observation import NodeSeen, Observation

_BEFORE_TRAINING = frozenset({RunState.PENDING, RunState.STARTING, RunState.RECOVERING})
_AFTER_SAVES = ev.CheckpointSeen | ev.Judged | ev.AttemptEnded


def dated(body: ev.Body, history: History, observation: Observation, now: float) -> ev.Body:
    """The event with its time of occurrence, if that was before the observer began to watch."""
    at = None if body.happened_at else happened_at(body, history, observation, now)
    return replace(body, happened_at=at) if at and at < now - observation.watched_s else body


def happened_at(body: ev.Body, history: History, observation: Observation, now: float) -> float | None:
    """Between the events that must precede it and `now`, whatever a node's clock says. None: no beat tells."""
    attempt = history.attempt(observation.attempt)
    if attempt is None or getattr(body, "attempt", attempt.number) != attempt.number:
        return None
    named = (*getattr(body, "nodes", ()), *observation.members[:1])
    found = {
        seen.node: (seen, beat)
        for seen, beat in observation.agents
        if seen.node in named and beat.generation == observation.generation and TIMES in beat.health
    }
    if not found:
        return None
    seen, beat = next(found[node] for node in named if node in found)
    if (age := _age(body, history, observation, seen, beat)) is None:
        return None
    item, times = attempt.generation(observation.generation), beat.health[TIMES]
    ordered = (item and item.intended_at and item.went_at) or attempt.submitted_at or attempt.intended_at
    beaten = now - seen.silent_s
    if not (seen.moved and observation.watched_s):  # only its node's clock tells how old the beat is
        beaten = min(beaten, max(times["at"], ordered + times["started"]))
    before: list[float | None] = [ordered]
    if item is not None:
        before += [item.went_happened_at or item.went_at, item.resumed_happened_at or item.resumed_at]
    state = body.state if isinstance(body, ev.StateChanged) else None
    if state == RunState.STARTING:
        del before[2:]
    if history.newest_checkpoint and (isinstance(body, _AFTER_SAVES) or state == RunState.COMPLETED):
        before.append(history.newest_checkpoint.happened_at or history.checkpoint_at)
    if state:
        before.append(history.state_happened_at or history.state_at)
    if isinstance(body, ev.AttemptEnded):
        before += [attempt.cancelled_at, item.failure.happened_at if item and item.failure else None]
    return round(min(now, max(beaten - age, *filter(None, before))), 3)


def _age(
    body: ev.Body, history: History, observation: Observation, seen: NodeSeen, beat: Heartbeat
) -> float | None:
    """How many seconds before the beat it happened."""
    times, saved = beat.health[TIMES], observation.checkpoint
    age: float | None = None
    match body:
        case ev.GenerationWent() | ev.StateChanged(state=RunState.STARTING):
            age = times["started"]
        case ev.GenerationResumed() | ResumeChecked():
            age = times.get("begun", None if observation.watched_s else times["started"])
        case ev.Recovered() | ev.StateChanged(state=RunState.RUNNING):
            first = isinstance(body, ev.Recovered) or history.state in _BEFORE_TRAINING
            age = times.get("stepped", times["started"]) if first else None
        case ev.CheckpointSeen(step=step) if saved is not None:
            written = dict(zip((saved.step, *saved.older), saved.saved_at, strict=False)).get(step)
            age = times["at"] - written if written else None
        case ev.Judged() if not isinstance(body, ev.Noticed):
            age = max(0.0, body.detected_s - seen.silent_s)
        case ev.StateChanged(state=RunState.COMPLETED):
            age = min((worker.exit_age_s for worker in beat.workers), default=0.0)
        case ev.AttemptEnded():
            age = 0.0
        case _:
            pass
    return age
