"""Journal events that follow from an observation rather than a decision."""

from collections.abc import Iterator
from dataclasses import replace

from ciuic.formats.journal.events import (
    BatchChanged,
    Body,
    CheckpointSeen,
    FlushFailed,
    GenerationResumed,
    GenerationWent,
    NodeLeftOut,
    Recovered,
    SaveFailed,
)
from ciuic.formats.journal.happened import as_happened
from ciuic.formats.journal.history import AttemptHistory, History
from ciuic.formats.protocol.heartbeat import UNFIT
from ciuic.messages import Message
from ciuic.states import Cause, ControlPhase, VerdictKind
from ciuic.supervisor.core.detect.causes import cause_in
from ciuic.supervisor.core.detect.gpus import faults_of
from ciuic.supervisor.core.model.context import is_training, runs_mute
from ciuic.supervisor.core.model.dating import dated, happened_at
from ciuic.supervisor.core.model.goodput import pace_before, steps_to_repeat
from ciuic.supervisor.core.model.observation import CheckpointReading, Observation
from ciuic.supervisor.core.model.snapshots import awaited_room, distrust, resumed_by_user
from ciuic.supervisor.core.model.status import failed_step


def new_events(history: History, observation: Observation) -> tuple[Body, ...]:
    """Events to append before this tick's verdict: a checkpoint comes before the failure that follows it."""
    return (
        *_went(history, observation),
        *_resumed(history, observation),
        *_checked(history, observation),
        *_checkpoint(history, observation),
        *_flush_failed(history, observation),
        *_save_failed(history, observation),
        *_left_out(history, observation),
        *_faulty_gpus(history, observation),
        *_batch_changed(history, observation),
    )


def recovered(
    history: History, observation: Observation, now: float, *, completed: bool = False
) -> Recovered | None:
    """The recovery from the open failure, once a later generation has done a new step or `completed` the run."""
    failure, at = history.open_failure, (observation.attempt, observation.generation)
    if failure is None or at != history.at or at <= (failure.verdict.attempt, failure.verdict.generation):
        return None
    trains = _has_taken_over(history, observation)
    if not (trains or completed) or _has_failed(history):
        return None
    resumes = [attempt.intended_at for attempt in history.attempts if resumed_by_user(attempt)]
    begun = max([failure.at, *resumes])  # a person's time to think is no restart time
    resumed = observation.resume_step if observation.resume_exact else None
    step_known = failure.verdict.step < 0 or failed_step(history, failure.verdict) is not None
    repeated = (
        steps_to_repeat(history, failure.verdict, resumed) if step_known and resumed is not None else None
    )
    shown = as_happened(history)
    generation = shown.generation(*at)
    started_at = 0.0
    if generation and generation.went_at and runs_mute(observation, history) and trains:
        # The wait for a sign of progress is no lost time, but the loading before a known resume is.
        now = started_at = min(now, generation.resumed_at or generation.went_at)
    found = Recovered(
        attempt=observation.attempt,
        generation=observation.generation,
        step=max(0, observation.step)
        or history.saved_step
        or 0,  # a program without marks tells by its checkpoints
        failed_attempt=failure.verdict.attempt,
        failed_generation=failure.verdict.generation,
        detect_s=round((shown.open_failure or failure).verdict.detected_s, 3),
        restart_s=round(max(0.0, now - begun), 3),
        repeated_steps=repeated or 0,
        repeated_known=repeated is not None,
        suspended_s=round(failure.suspended_s, 3),
    )
    found = replace(found, step_s=pace_before(found, shown) or 0.0)
    then = dated(found, history, observation, now).happened_at
    if not trains and generation:
        then = happened_at(found, history, observation, now) or generation.went_at or 0.0
    if then:
        step = found.step if resumed is None else min(found.step, resumed + 1)
        return replace(found, happened_at=then, step=step, restart_s=round(max(0.0, then - begun), 3))
    return replace(found, happened_at=started_at)


def _has_taken_over(history: History, observation: Observation) -> bool:
    """Whether the new generation's restart has gone well."""
    alive = all(worker.exit_code is None for worker in observation.distinct_workers)
    return is_training(observation, history) and (alive or observation.resume_step is not None)


def _went(history: History, observation: Observation) -> tuple[Body, ...]:
    """The go of generation 1 is its agents' work; of later ones the event is written before control.json."""
    control = observation.control
    started = observation.generation == 1 or (control is not None and control.phase is ControlPhase.GO)
    known = history.generation(observation.attempt, observation.generation)
    if (
        not observation.members
        or not observation.port
        or not started
        or (known and known.went_at is not None)
    ):
        return ()
    if history.attempt(observation.attempt) is None:
        return ()
    return (
        GenerationWent(
            attempt=observation.attempt,
            generation=observation.generation,
            members=observation.members,
            master=observation.master,
            port=observation.port,
        ),
    )


def _resumed(history: History, observation: Observation) -> tuple[Body, ...]:
    step, known = observation.resume_step, history.generation(observation.attempt, observation.generation)
    # The hook's record may come after the observer has stopped waiting for it, and then corrects the event.
    if step is None or (
        known and known.resume_step is not None and (known.tier or not observation.resume_tier)
    ):
        return ()
    if history.attempt(observation.attempt) is None:
        return ()
    return (
        GenerationResumed(
            attempt=observation.attempt,
            generation=observation.generation,
            step=step,
            restored_from=observation.restored_from,
            exact=observation.resume_exact and not observation.resume_sampled,
            tier=observation.resume_tier,
            fallback=_fallback(history, observation),
        ),
    )


def _checked(history: History, observation: Observation) -> Iterator[Body]:
    if not observation.checks or (attempt := history.attempt(observation.attempt)) is None:
        return
    known = {item.number: item.check for item in attempt.generations}
    for check in observation.checks:
        before = known.get(check.generation)
        if check != before and (total := (before or check).plus(check)) != before:
            yield total


def _fallback(history: History, observation: Observation) -> str:
    """Why snapshots were not used. Rank 0 knows what it found; what was ordered, and why, is in the journal."""
    if not observation.snapshots:
        return observation.resume_fallback
    control, before = observation.control, history.attempt(observation.attempt - 1)
    if control is not None and control.disk_only:
        return distrust(history, control.at) or observation.resume_fallback
    if observation.generation == 1 and before is not None and _unflushed(history, observation, before):
        return (
            observation.flush_results.get(before.number)
            or before.flush_failure
            or Message("recovery.not_flushed")
        )
    return observation.resume_fallback


def _unflushed(history: History, observation: Observation, attempt: AttemptHistory) -> bool:
    """Whether a flush of this attempt was ordered or has failed, and no checkpoint has appeared since."""
    saved = observation.checkpoint
    return attempt.flush_pending and (saved is None or saved.step == history.saved_step)


def _flush_failed(history: History, observation: Observation) -> tuple[Body, ...]:
    """A flush that reports a failure, or whose job has ended without a result or a checkpoint."""
    events = []
    for attempt in history.attempts[-2:]:
        waiting = awaited_room(history, observation) if attempt.number == observation.attempt else ""
        reason = waiting or observation.flush_results.get(attempt.number)
        if reason is None and attempt.ended and not attempt.flush_failure:
            looked_at = observation.attempt == attempt.number or observation.generation <= 1
            if looked_at and _unflushed(history, observation, attempt):
                reason = Message("recovery.flush_unanswered")
        if reason and reason != attempt.flush_failure:
            events.append(FlushFailed(attempt=attempt.number, reason=reason))
    return tuple(events)


def _checkpoint(history: History, observation: Observation) -> tuple[Body, ...]:
    found, known = observation.checkpoint, history.newest_checkpoint
    if found is None or (known is not None and not _is_new(found, known)):
        return ()
    return tuple(
        CheckpointSeen(
            step=step,
            attempt=found.attempt,
            generation=found.generation,
            step_known=found.step_known,
            training=found.training,
            stamp=found.stamp,
            flushed=found.flushed and step == found.step,
        )
        for step in (*_saved_between(history, observation), found.step)
    )


def _is_new(found: CheckpointReading, known: CheckpointSeen) -> bool:
    """A new one lies further, or was written by a later generation after a step back. The same step is no progress.

    A custom script's is the newest by time, whatever its step: a script may start over, or begin another training.
    """
    if not found.training:
        later = (found.attempt, found.generation) > (known.attempt, known.generation)
        return found.step > known.step or (found.step < known.step and later)
    same_step = found.step == known.step and known.training in {found.training, ""}
    same = same_step if found.step_known and known.step_known else found.stamp == known.stamp
    return not (found.resaved or same)


def _saved_between(history: History, observation: Observation) -> tuple[int, ...]:
    """Steps of what the newest one's generation saved unseen before it: quick saves, or nobody was looking."""
    found, known, begun = observation.checkpoint, history.newest_checkpoint, observation.resume_step
    if found is None or begun is None:
        return ()
    at = (found.attempt, found.generation)
    if at != (observation.attempt, observation.generation):
        return ()  # whose the older ones are cannot be told
    if known is not None and at == (known.attempt, known.generation):
        begun = max(begun, known.step)
    return tuple(step for step in reversed(found.older) if step > begun)


def _save_failed(history: History, observation: Observation) -> tuple[Body, ...]:
    """What rank 0 says of its newest save. The words name the checkpoint, so that one failure is told once."""
    if not any(worker.save_error for worker in observation.distinct_workers):
        return ()
    said = next(worker for _, worker in observation.workers if worker.save_error)
    known = history.save_failure
    at = (observation.attempt, observation.generation)
    if at != history.at or (known is not None and known.reason == said.save_error):
        return ()
    cause = cause_in(said.save_error)
    return (SaveFailed(attempt=at[0], generation=at[1], step=said.step, cause=cause, reason=said.save_error),)


def _left_out(history: History, observation: Observation) -> tuple[Body, ...]:
    """Nodes whose agents have left because they are not fit, each once an attempt."""
    if history.attempt(observation.attempt) is None:
        return ()
    known = {(body.attempt, body.node) for _, body in history.left_out}
    beats = (seen.beat for seen in observation.nodes if seen.beat is not None)
    return tuple(
        NodeLeftOut(attempt=beat.attempt, node=beat.node, reason=str(beat.health[UNFIT]["why"]))
        for beat in beats
        if UNFIT in beat.health
        and beat.attempt == observation.attempt
        and (beat.attempt, beat.node) not in known
    )


def _faulty_gpus(history: History, observation: Observation) -> tuple[Body, ...]:
    """GPU faults that get no verdict: on a spare, or found after the generation had failed for another reason."""
    faulty = [beat for _, beat in observation.agents if beat.gpu_faults and UNFIT not in beat.health]
    attempt = history.attempt(observation.attempt)
    generation = history.generation(observation.attempt, observation.generation)
    if not faulty or attempt is None or generation is None or not generation.members:
        return ()
    known = {body.node for _, body in history.left_out if body.attempt == attempt.number}
    for failure in (item.failure for item in attempt.generations if item.failure is not None):
        if (failure.verdict, failure.cause) == (VerdictKind.NODE_LOST, Cause.GPU_HARDWARE):
            known.update(failure.nodes)
    if generation.failure is None:
        known.update(generation.members)
    return tuple(
        NodeLeftOut(attempt=beat.attempt, node=beat.node, reason=faults_of(beat))
        for beat in faulty
        if beat.node not in known
    )


def _batch_changed(history: History, observation: Observation) -> tuple[Body, ...]:
    """What the metrics tell of since the newest change that stands here."""
    known = history.batch_change
    last = (known.attempt, known.generation, known.step) if known else (0, 0, 0)
    found = observation.curve.changes if observation.curve else ()
    return tuple(
        BatchChanged(attempt=item.attempt, generation=item.generation, step=item.step, reason=item.reason)
        for item in found
        if (item.attempt, item.generation, item.step) > last
    )


def _has_failed(history: History) -> bool:
    newest = history.newest.newest if history.newest else None
    return newest is not None and newest.failure is not None
