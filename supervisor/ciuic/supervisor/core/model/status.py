"""Progress of a run, derived from its history and one observation."""

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.states import RunState
from ciuic.supervisor.core.model.context import runs_mute
from ciuic.supervisor.core.model.goodput import failed_starts, reached_step, seconds_per_step
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.progress_sources import has_signal
from ciuic.supervisor.core.model.snapshots import newest_first, restart_step
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.model.verdict import Verdict


def failed_step(history: History, failure: Judged | None) -> int | None:
    """The step of a failure; None if its workers reported none, which the journal records as 0 or -1."""
    if failure is None or failure.step < 0:
        return None
    if failure.limits.get("step_known") is False:
        return None
    generation = history.generation(failure.attempt, failure.generation)
    return failure.step if failure.step or (generation and generation.resume_step is not None) else None


def idle_s(observation: Observation) -> tuple[float, float] | None:
    """Seconds since the worker that moved last did so, and since the one that has stood still longest did.

    A worker whose node is silent has not moved since its last beat, as far as anybody knows.
    """
    found = [worker.idle_s + seen.silent_s for seen, worker in observation.workers if has_signal(worker)]
    return (min(found), max(found)) if found else None


def since_of(history: History, observation: Observation, verdict: Verdict, now: float) -> float | None:
    """Since when it is as it is. The same for all who show it.

    Of a failure that nobody has answered yet: when a worker moved last; of a run whose saves fail: since the first of them.
    """
    idle = idle_s(observation)
    if verdict.failed and not history.state.final and history.state is not RunState.RECOVERING and idle:
        return now - idle[0]
    if history.open_failure and history.state in {RunState.RECOVERING, RunState.FAILED}:
        for _, item in failed_starts(history)[-1:]:
            if item.failure and item.failure.happened_at:
                return item.failure.happened_at
    if history.saves_failing and not history.state.final:
        return history.saves_failing_since
    return history.state_at or None


def target_of(history: History, observation: Observation) -> int | None:
    """The step at which the recipe, or else the program's present training, is to end."""
    training = None if history.target_steps else training_of(observation)
    known = training and not (training.counted or training.partial)
    return (training.total if training and known else history.target_steps) or None


def left_s(history: History, observation: Observation, verdict: Verdict, now: float) -> float | None:
    """Seconds to the last step at the pace of the newest ones, else at that of the whole run. The same for all who show it."""
    step, curve = step_of(history, observation), observation.curve
    target = target_of(history, observation)
    if step is None or not target or history.state is not RunState.RUNNING or verdict.failed:
        return None
    pace = curve.pace.recent_s if curve and curve.pace else seconds_per_step(history, observation, now)
    return None if pace is None else round(max(0, target - step) * pace, 1)


def step_of(history: History, observation: Observation) -> int | None:
    """Steps that every worker has completed; between two generations, where the run will go on.

    Without workers and without a checkpoint the last step that the journal knows. The same for `status`, page and report.
    """
    reached = reached_step(observation)
    if reached > 0 or (observation.workers and observation.resume_step is not None):
        return max(reached, observation.resume_step or 0)
    if snapshot := restart_step(history, observation):
        return snapshot
    if observation.checkpoint is not None and observation.checkpoint.step_known:
        return observation.checkpoint.step
    unknown = not history.attempts or history.state is RunState.UNKNOWN or runs_mute(observation, history)
    return _last_known(history) or (None if unknown else 0)


def _last_known(history: History) -> int:
    """Where the newest generation that has trained was when it was last heard of; 0 if none has."""
    saved = history.newest_checkpoint
    for at, item in newest_first(history):
        steps = [event.step for event in (item.recovered, item.failure) if event]
        steps += [saved.step] if saved and (saved.attempt, saved.generation) == at else []
        if (step := max([item.resume_step or 0, *steps])) > 0:
            return step
    return saved.step if saved else 0
