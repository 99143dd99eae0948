"""Effective training time, and the time that each fault cost."""

import math
from dataclasses import dataclass
from itertools import zip_longest

from ciuic.formats.journal.events import Event, Judged, Recovered, SuspensionEnded
from ciuic.formats.journal.happened import as_happened
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History, Notice
from ciuic.formats.journal.replay import apply
from ciuic.states import Cause, JobState, RunState
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.progress_sources import has_signal, knows_step
from ciuic.supervisor.core.model.snapshots import restart_step, resumed_by_user


@dataclass(frozen=True, kw_only=True)
class FaultCost:
    """What one fault cost, in seconds. `repeated_s` None: the repeated steps or their pace are not known.

    `restart_s` is without `queue_s`, the time between submission and go of the attempt that recovered, and
    without the time in which Slurm had suspended the job.
    """

    fault: Recovered
    cause: str
    restart_s: float
    queue_s: float
    repeated_s: float | None

    @property
    def repeated_steps(self) -> int | None:
        """None: the training script reports no steps."""
        if not self.fault.repeated_known:
            return None
        return self.fault.repeated_steps or (None if self.repeated_s is None else 0)

    @property
    def detect_s(self) -> float:
        return self.fault.detect_s

    @property
    def lost_s(self) -> float | None:
        """Detection, restart and the steps done twice; the queue is Slurm's time, not training's."""
        return None if self.repeated_s is None else self.detect_s + self.restart_s + self.repeated_s


@dataclass(frozen=True, kw_only=True)
class LostTime:
    """`elapsed_s`: with a job, from each attempt's go to its last known moment; None: an end is not known.

    `queue_s`: from submission to go, of all attempts. `trained`: a step is known to have been done.
    `suspended_s`: in which Slurm had suspended a job; like the queue it is neither elapsed nor lost.
    `faults` are recovered; `open_fault` is the cost so far of the one whose recovery is not recorded.
    `stalled_s`: of the stalls that last, or have lasted until their job was stopped. Any other becomes the detection
    time of a hang, or is dropped when training goes on.
    """

    elapsed_s: float | None
    queue_s: float
    faults: tuple[FaultCost, ...]
    trained: bool = True
    open_fault: FaultCost | None = None
    suspended_s: float = 0.0
    stalled_s: float = 0.0

    @property
    def all_faults(self) -> tuple[FaultCost, ...]:
        return (*self.faults, self.open_fault) if self.open_fault else self.faults

    @property
    def lost_s(self) -> float | None:
        """None when the cost of a fault is not known."""
        costs = [item.lost_s for item in self.all_faults]
        return (
            None
            if None in costs or self.elapsed_s is None
            else self.stalled_s + sum(cost for cost in costs if cost is not None)
        )

    @property
    def ratio(self) -> float | None:
        """Effective training time: 1 - lost / elapsed; None while too little is known."""
        if not self.elapsed_s or self.lost_s is None or not self.trained:
            return None
        return min(1.0, max(0.0, 1 - self.lost_s / self.elapsed_s))


def lost_time(history: History, observation: Observation, now: float, *, stalled: bool = False) -> LostTime:
    """The run's elapsed time, and the cost of each fault. `stalled`: even if the journal has no open stall."""
    history = as_happened(_with_open_suspension(history, observation, now))
    suspended = sum(attempt.suspended_s for attempt in history.attempts)
    pace = seconds_per_step(history, observation, now)
    known = journal_complete(history, observation) and history.state is not RunState.UNKNOWN
    spans = _spans(history, now) if known else []
    return LostTime(
        elapsed_s=max(0.0, sum(end - start for start, end in spans) - suspended) or None,
        suspended_s=suspended,
        stalled_s=_stalled_s(history, observation, stalled=stalled)
        + sum(end - it.began_at for it in history.stalls if (end := stopped_at(history, it))),
        open_fault=_open_cost(history, observation, spans),
        queue_s=sum(_waited(attempt) for attempt in history.attempts),
        faults=tuple(fault_cost(fault, history) for fault in history.faults),
        trained=pace is not None
        or history.newest_checkpoint is not None
        or history.state is RunState.COMPLETED
        or bool(history.faults),
    )


def _stalled_s(history: History, observation: Observation, *, stalled: bool) -> float:
    """Seconds since any rank made progress, if that is a stall and no open fault or suspension covers them."""
    stall = history.open_stall
    if not (stall or stalled) or history.open_failure or history.state.final or observation.job.suspended:
        return 0.0
    idle = [worker.idle_s for _, worker in observation.workers if has_signal(worker)] or [0.0]
    return min(idle) if stalled or (stall and max(idle) >= stall.seen.limits["stalled_s"]) else 0.0


def stopped_at(history: History, stall: Notice) -> float | None:
    """When the job of a stall was stopped, if neither progress nor a failure has ended the stall before."""
    seen, attempt = stall.seen, history.attempt(stall.seen.attempt)
    if stall.over or attempt is None or attempt.ended is None or attempt.ended.job_state == JobState.ENDED_OK:
        return None
    if any(item.failure for item in attempt.generations if item.number >= seen.generation):
        return None
    following = (
        item for later in history.attempts if later.number > seen.attempt for item in later.generations
    )
    saved = next((item.resume_step for item in following), history.saved_step) or 0
    return (
        None if saved > seen.step + 1 else attempt.ended_at
    )  # it may have gone on while no supervisor looked


def _with_open_suspension(history: History, observation: Observation, now: float) -> History:
    """The history with a suspension counted up to now, unless it has ended at an unrecorded time."""
    attempt, job = history.newest, observation.job
    if attempt is None or attempt.suspended_at is None or attempt.ended or history.state.final:
        return history
    if not job.suspended and job.state is not JobState.UNKNOWN:
        return history
    body = SuspensionEnded(attempt=attempt.number, suspended_s=now - attempt.suspended_at)
    return apply(history, Event(seq=0, time=now, epoch=history.epoch, body=body))


def journal_complete(history: History, observation: Observation) -> bool:
    """Whether the journal is readable and covers every generation that the run directory shows."""
    if history.damaged:
        generations = history.generations
        ended = generations if history.state in {RunState.FAILED, RunState.RECOVERING} else generations[:-1]
        if any(item.failure is None for item in ended):  # its failure may be among the unreadable lines
            return False
    gaps = any(item.newest and item.newest.number > len(item.generations) for item in history.attempts)
    return not (history.lost or gaps) and (observation.attempt, observation.generation) <= history.at


def steps_recorded(history: History) -> bool:
    """Whether any generation has reported its first step. Without that, repeated steps cannot be counted."""
    return any(item.resume_step is not None for item in history.generations)


def reached_step(observation: Observation) -> int:
    """The step of the observed generation, also after its launched ranks have exited; 0 or -1 if none is known."""
    if any(knows_step(worker) for _, worker in observation.workers):
        return observation.step
    curve, at = observation.curve, (observation.attempt, observation.generation)
    sampled = [curve.step] if curve and curve.sampled and (curve.attempt, curve.generation) == at else []
    return max([observation.step, *sampled, *(item.step for item in observation.exits if item.stand_in)])


def failed_starts(history: History) -> list[tuple[AttemptHistory, GenerationHistory]]:
    """Every start of the workers that a failure has ended, the oldest first."""
    return [
        (attempt, item)
        for attempt in history.attempts
        for item in attempt.generations
        if item.failure is not None and item.failed_at is not None
    ]


def steps_to_repeat(history: History, first: Judged, resumed: int) -> int:
    """From the step of the resume to the furthest one that a generation has reached, from the failure `first` on."""
    failures = (item.failure for item in history.generations if item.failure)
    at = (first.attempt, first.generation)
    steps = [item.reached for item in failures if (item.attempt, item.generation) >= at]
    return max(0, max(steps, default=first.reached) - resumed)


def restart_and_queue(fault: Recovered, history: History) -> tuple[float, float]:
    """The seconds that all outputs show as restart and as queue. The journal's `restart_s` includes every wait."""
    queued = _queued(history.attempt(fault.attempt), fault.failed_attempt)
    return max(0.0, fault.restart_s - queued - fault.suspended_s), queued


def fault_cost(fault: Recovered, history: History) -> FaultCost:
    """What a fault cost. Nothing that happens after its recovery changes this."""
    restart, queued = restart_and_queue(fault, history)
    pace = fault.step_s or pace_before(fault, history)
    repeated = fault.repeated_steps * pace if pace is not None else None
    if not fault.repeated_steps and steps_recorded(history):
        repeated = 0.0
    return FaultCost(
        fault=fault,
        cause=_cause(fault, history),
        restart_s=restart,
        queue_s=queued,
        repeated_s=repeated if fault.repeated_known else None,
    )


def seconds_lost(cost: FaultCost) -> float:
    """The seconds that every output shows for a fault; a lower bound where `repeated_s` is not known."""
    return round(cost.detect_s + cost.restart_s + (cost.repeated_s or 0.0), 3)


def pace_before(fault: Recovered, history: History) -> float | None:
    """Seconds per step in the generation that failed, or else in the last one before the recovery that did a step."""
    first = history.generation(fault.failed_attempt, fault.failed_generation)
    if first is not None and (pace := _pace_of(first)) is not None:
        return pace
    end = (fault.attempt, fault.generation)
    before = [item for attempt, item in failed_starts(history) if (attempt.number, item.number) < end]
    return next((pace for pace in map(_pace_of, reversed(before)) if pace is not None), None)


def _pace_of(item: GenerationHistory) -> float | None:
    if item.failure is None or item.failed_at is None or item.resumed_at is None or item.resume_step is None:
        return None
    seconds = item.failed_at - item.failure.detected_s - item.resumed_at - item.suspended_s
    steps = item.failure.reached - item.resume_step
    return max(0.0, seconds) / steps if steps > 0 else None


def _cause(fault: Recovered, history: History) -> str:
    failed = history.generation(fault.failed_attempt, fault.failed_generation)
    return failed.failure.cause if failed and failed.failure else Cause.UNEXPLAINED.value


def _open_cost(
    history: History, observation: Observation, spans: list[tuple[float, float]]
) -> FaultCost | None:
    """What the open fault would cost if training continued at this moment."""
    if history.open_failure is None:
        return None
    failed_at, first = history.open_failure.at, history.open_failure.verdict
    until, resume_step = _continuation(history, observation)
    unnumbered = observation.checkpoint is not None and not observation.checkpoint.step_known
    known = first.limits.get("step_known") is not False and not (unnumbered and math.isinf(until))
    fault = Recovered(
        attempt=first.attempt,  # the spans already exclude queue time
        generation=first.generation,
        step=resume_step,
        failed_attempt=first.attempt,
        failed_generation=first.generation,
        detect_s=first.detected_s,
        restart_s=sum(max(0.0, min(end, until) - max(start, failed_at)) for start, end in spans),
        repeated_steps=steps_to_repeat(history, first, resume_step) if known else 0,
        repeated_known=known,
        suspended_s=history.open_failure.suspended_s,
    )
    return fault_cost(fault, history)


def _continuation(history: History, observation: Observation) -> tuple[float, int]:
    """When training continued after the open fault (infinite if it has not), and from which step.

    No recovery is recorded while the supervisor is down, or when a hang in an observed run ends by itself.
    """
    saved = observation.checkpoint.step if observation.checkpoint else 0
    if observation.checkpoint and history.max_step >= 0:  # a rollback is ordered
        saved = observation.checkpoint.up_to(history.max_step) or 0
    if not observation.attempt:  # the run directory was not read
        saved = history.saved_step or 0
    saved = restart_step(history, observation) or saved
    newest = history.generation(*history.at)
    if newest is None:
        return math.inf, saved
    current = (observation.attempt, observation.generation) == history.at
    step = reached_step(observation) if current else -1
    resumed = observation.resume_step if current else newest.resume_step
    completed = history.state is RunState.COMPLETED
    if newest.failure and newest.failed_at is not None:
        # The surviving ranks of a failure may still finish one step.
        if completed or step > max(newest.failure.reached, resumed or 0) + 1:
            return newest.failed_at, newest.failure.reached
        return math.inf, saved
    resumed = saved if resumed is None else resumed
    started = newest.resumed_at or newest.went_at
    return (started if started and (completed or step > resumed) else math.inf), resumed


def _spans(history: History, now: float) -> list[tuple[float, float]]:
    """Start and end of each attempt whose workers started; empty if an end is unknown."""
    spans = []
    last = history.state_at if history.state.final else now
    if history.state is RunState.CANCELLED and (newest := history.newest) and newest.ended_at:
        # A failed run may be cancelled days after its job has ended.
        last = min(last, max([newest.ended_at, *(item.failed_at or 0.0 for item in newest.generations)]))
    if history.state is RunState.FAILED and (final := history.generation(*history.at)) and final.failed_at:
        last = min(last, final.failed_at)  # no restart has followed
    for attempt, following in zip_longest(history.attempts, history.attempts[1:]):
        if (start := _began(attempt)) is not None:
            if (end := _end(attempt, following, last)) is None or end < start - 60:  # a clock was set back
                return []
            spans.append((start, max(start, end)))
    return spans


def _began(attempt: AttemptHistory) -> float | None:
    first = attempt.generations[0] if attempt.generations else None
    return (first.went_happened_at or first.went_at) if first else None


def _end(attempt: AttemptHistory, following: AttemptHistory | None, last: float) -> float | None:
    """A failed attempt counts until its replacement is submitted, unless a user had to resume the run."""
    failed_at = attempt.newest.failed_at if attempt.newest else None
    if following is None:
        return attempt.ended_at if failed_at is None and attempt.ended_at is not None else last
    if failed_at is None:
        return attempt.ended_at
    if resumed_by_user(following):
        return failed_at
    return following.submitted_at or last


def _queued(attempt: AttemptHistory | None, failed_attempt: int) -> float:
    """Seconds in the queue of the attempt that recovered, if it is another than the one that failed."""
    return 0.0 if attempt is None or attempt.number == failed_attempt else _waited(attempt)


def _waited(attempt: AttemptHistory) -> float:
    """Seconds between submission and go."""
    if attempt.submitted_at is None:
        return 0.0
    return max(0.0, (_began(attempt) or attempt.submitted_at) - attempt.submitted_at)


def seconds_per_step(history: History, observation: Observation, now: float) -> float | None:
    """The run's pace over all generations that have done a step."""
    history = as_happened(_with_open_suspension(history, observation, now))
    seconds = steps = 0.0
    for generation in history.generations:
        last, at = _reached(generation, history, observation, now)
        if generation.resume_step is None or generation.resumed_at is None or last <= generation.resume_step:
            continue
        seconds += max(0.0, at - generation.resumed_at - generation.suspended_s)
        steps += last - generation.resume_step
    return seconds / steps if steps else None


def _reached(
    generation: GenerationHistory, history: History, observation: Observation, now: float
) -> tuple[int, float]:
    """The last step of a generation, and when."""
    if generation.failure is not None and generation.failed_at is not None:
        return generation.failure.reached, generation.failed_at - generation.failure.detected_s
    newest = history.newest.newest if history.newest else None
    if generation is newest:
        return reached_step(observation), history.state_at if history.state.final else now
    return -1, now
