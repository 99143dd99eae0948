"""When a standstill counts as a stall, and how long a stall is waited for without proof of a hang (design rule 8)."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from ciuic.formats.journal.events import EvidenceKept, Judged
from ciuic.formats.journal.history import History
from ciuic.formats.journal.own_error import LOADER_HANG
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import Cause, Phase
from ciuic.supervisor.core.detect.timeouts import Limit, ceiling_of, is_busy, usual_of
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.progress_sources import knows_step

GRACE = "hang_grace_s"
MARGIN = 2.0  # a stall that ended by itself may recur this much longer without being reported
_RECENT_S = 10.0  # agents look for signs of work every few seconds
_SLOW_PHASES = frozenset({Phase.SAVE, Phase.EVALUATE, Phase.COMPILE})


@dataclass(frozen=True, kw_only=True)
class Deadline:
    """The idle time at which the run is restarted. `working`: a rank is computing or waiting for storage."""

    limit: Limit
    working: bool = False


def usual_without_stalls(inputs: JudgeInput) -> Mapping[str, float]:
    """Agents report the longest waits, stalls included. A multiple of those would delay acting on proof."""
    usual, before = inputs.observation.usual, inputs.history.usual_before_stalls
    if inputs.config.monitor.grace_s:
        usual = {phase: min(seconds, before.get(phase, seconds)) for phase, seconds in usual.items()}
    load = _load(inputs)
    return {phase: seconds * load for phase, seconds in usual.items()}


def _load(inputs: JudgeInput) -> float:
    """How much longer than at full size a phase may take on fewer nodes: larger shards, perhaps a larger pass."""
    generation = inputs.generation
    if generation is None or not generation.reduced:
        return 1.0
    larger_pass = generation.micro_batch / inputs.config.batch.micro_batch_size
    return max(inputs.config.job.nodes / len(generation.members), larger_pass)


def with_learned_stalls(inputs: JudgeInput, limit: Limit, phase: Phase) -> Limit:
    """The limit raised above the longest wait that has ended well. UNKNOWN stands for progress without phases."""
    stalls = inputs.history.longest_stalls
    if phase is Phase.UNKNOWN:
        longest = stalls.get(phase.word, 0.0)
    else:
        longest = max(usual_of(phase, known) or 0.0 for known in (stalls, inputs.observation.usual))
    return replace(limit, seconds=min(limit.ceiling_s, max(limit.seconds, MARGIN * longest)))


def stalled_before(history: History, step: int) -> bool:
    """Whether the run has stalled or hung at this step, apart from the stall that lasts."""
    current = history.open_stall
    return any(stall is not current and stall.seen.step == step for stall in history.stalls) or any(
        (failure.verdict.cause, failure.verdict.step) == (Cause.HANG, step) for failure in history.failures
    )


def loader_hang_at(history: History, step: int) -> Judged | None:
    """The newest failure, if it was a hang in the data loader at this step. A user's resume forgets it."""
    last = history.failures[-1].verdict if history.failures else None
    return last if last and (last.signature, last.step) == (LOADER_HANG, step) else None


def _hung_last(history: History) -> bool:
    """Without steps, the stall after a restart for an unproved hang may be the same wait."""
    last = history.failures[-1].verdict if history.failures else None
    return last is not None and last.cause == Cause.HANG and last.limits.get("setting") == f"monitor.{GRACE}"


def stall_evidence(history: History) -> EvidenceKept | None:
    """The stacks of the stall that lasts, once they are collected."""
    stall = history.open_stall
    return history.dumps.get(stall.dump_order) if stall else None


def deadline(
    inputs: JudgeInput, worker: WorkerHeartbeat, limit: Limit, others_s: float | None = None
) -> Deadline:
    """The grace period runs from the stall's start or the last sign of work on any rank, up to the ceiling.

    A wait in NCCL spins, so ranks that the flight recorder shows waiting are not taken to work. `others_s`: seconds
    since a sign of work from outside the ranks.
    """
    monitor, evidence = inputs.config.monitor, stall_evidence(inputs.history)
    waiting = frozenset(evidence.waiting if evidence else ())
    others = [
        item for _, item in inputs.live_workers if item.rank not in waiting or _moved_since(item, worker)
    ]
    inactive_s = min(map(_inactive_s, others), default=worker.idle_s)
    inactive_s = inactive_s if others_s is None else min(inactive_s, others_s)
    # A rank that saves or evaluates alone may have counted the step in which the others wait for it.
    phases = {item.phase for item in others if _inactive_s(item) < monitor.grace_s} & _SLOW_PHASES
    ceiling = max(
        [limit.ceiling, *(ceiling_of(phase, monitor) for phase in phases)], key=lambda one: one.seconds
    )
    seconds = max(limit.seconds, worker.idle_s - inactive_s) + monitor.grace_s
    working = inactive_s < min(_RECENT_S, worker.idle_s / 2)
    patient = (
        stalled_before(inputs.history, worker.step) if knows_step(worker) else _hung_last(inputs.history)
    )
    patient |= monitor.hang_grace_s == "auto"  # an idle program may be waiting for a server
    if loader_hang_at(inputs.history, worker.step):
        patient = not evidence.loading if evidence else worker.idle_s > seconds  # it ends only on evidence
    if working or seconds >= ceiling.seconds or patient:
        seconds, setting = ceiling.seconds, ceiling.setting
    else:
        setting = GRACE
    return Deadline(
        limit=replace(limit, seconds=seconds, ceiling_s=ceiling.seconds, setting=setting), working=working
    )


def _moved_since(rank: WorkerHeartbeat, behind: WorkerHeartbeat) -> bool:
    """Whether the rank has reported progress well into the stall, so that its stacks are out of date."""
    return rank.idle_s < behind.idle_s / 2


def _inactive_s(worker: WorkerHeartbeat) -> float:
    """Seconds since any sign of work. Older heartbeats and stored observations lack `inactive_s`."""
    if worker.os_state == "D" or (worker.inactive_s is None and is_busy(worker)):
        return 0.0
    return min(
        seconds for seconds in (worker.idle_s, worker.quiet_s, worker.inactive_s) if seconds is not None
    )
