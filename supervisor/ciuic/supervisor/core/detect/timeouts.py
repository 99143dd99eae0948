"""The progress timeout of each phase, learned from the run itself."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from ciuic.config.sections.monitor import Monitor
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import Phase, Source

# These touch shared storage, whose stalls are longer than a step and harmless.
_STORAGE = frozenset({Phase.SAVE, Phase.EVALUATE, Phase.DATA})
_STORAGE_FLOORS = 4
_LONG = frozenset(
    {Phase.SAVE, Phase.EVALUATE}
)  # here moving bytes is work; while data is read, sockets talk too


_BUSY_CORES = 0.5
_BUSY_FACTOR = 2.0  # a loop in C and a wait that spins are busy too: more time, never all of it
_WORK_FACTOR = 8.0  # by so much at most, signs of work extend the limit of inferred progress
_DEFAULTS = Monitor()
_CEILINGS = ("step_s", "save_s", "evaluate_s", "compile_s", "load_s", "start_s", "first_step_s")


@dataclass(frozen=True, kw_only=True)
class Limit:
    """`usual_s` None: nothing was learned, so the ceiling holds. `busy`: longer than usual, because it works.

    `setting` and `ceiling_setting` are the keys of [monitor] that decide `seconds` and `ceiling_s`.
    """

    seconds: float
    ceiling_s: float
    usual_s: float | None = None
    busy: bool = False
    setting: str = ""
    ceiling_setting: str = ""

    @property
    def ceiling(self) -> "Limit":
        """The ceiling as a limit."""
        return replace(self, seconds=self.ceiling_s, setting=self.ceiling_setting)

    def facts(self) -> dict[str, float | None]:
        return {"limit_s": self.seconds, "ceiling_s": self.ceiling_s, "usual_s": self.usual_s}


def standstill(worker: WorkerHeartbeat) -> float:
    """Seconds without progress and without a sign of useful work: a save or an evaluation that moves bytes works."""
    if worker.phase in _LONG and worker.quiet_s is not None:
        return min(worker.idle_s, worker.quiet_s)
    return worker.idle_s


def is_busy(worker: WorkerHeartbeat) -> bool:
    """Whether the process has used the CPU for most of its standstill. GPUs tell nothing: a wait in NCCL keeps them busy."""
    return worker.busy is not None and worker.busy >= _BUSY_CORES


def longer_if_busy(limit: Limit, workers: Iterable[WorkerHeartbeat]) -> Limit:
    """More time for those that work. The ceiling stays what it is."""
    if not any(is_busy(worker) for worker in workers):
        return limit
    longer = replace(limit, seconds=_BUSY_FACTOR * limit.seconds, busy=True)
    return longer if longer.seconds < limit.ceiling_s else longer.ceiling


def limit_for(
    phase: Phase,
    monitor: Monitor,
    usual: Mapping[str, float],
    *,
    first_step_done: bool,
    stopped: bool = False,
) -> Limit:
    """The limit of this phase. Start-up, compilation, load, profiles and a generation's first step have only ceilings.

    `stopped`: the kernel shows that it is not the storage that the process waits for.
    """
    if phase.in_step and not first_step_done:
        return _fixed("first_step_s", monitor)
    ceiling, known = ceiling_of(phase, monitor), usual_of(phase, usual)
    if known is None:
        return ceiling
    floor = monitor.hang_floor_s * (_STORAGE_FLOORS if phase in _STORAGE and not stopped else 1)
    seconds, setting = max((floor, "hang_floor_s"), (monitor.hang_factor * known, "hang_factor"))
    limit = replace(ceiling, seconds=seconds, usual_s=known, setting=setting)
    return limit if seconds < ceiling.seconds else limit.ceiling


def patient_limit(worker: WorkerHeartbeat, monitor: Monitor, *, first_step_done: bool) -> Limit:
    """The limit of inferred progress, which is never learned: the program may do anything between two signals.

    `seconds` bounds the time without any sign of work, `ceiling_s` the time without progress.
    """
    if knows_phase(worker):
        limit = limit_for(worker.phase, monitor, {}, first_step_done=first_step_done)
        extends = monitor.is_default(limit.setting) and (worker.phase.in_step or worker.phase is Phase.START)
        return replace(limit, ceiling_s=limit.seconds * (_WORK_FACTOR if extends else 1))
    settings = list(_CEILINGS)
    if monitor.step_s < _DEFAULTS.step_s and worker.phase is not Phase.EXIT:
        # The user has said how long a step may take, so only the other limits that they set count besides.
        settings = [name for name in settings if not monitor.is_default(name)]
    limit = _fixed(max(settings, key=lambda name: getattr(monitor, name)), monitor)
    return replace(limit, ceiling_s=limit.seconds * _WORK_FACTOR)


def shortest_limit_s(monitor: Monitor) -> float:
    """No limit of a stall or a hang is shorter, whatever was learned."""
    ceilings: list[float] = [getattr(monitor, name) for name in _CEILINGS]
    return min(monitor.hang_floor_s, monitor.grace_s or monitor.hang_floor_s, *ceilings)


def knows_phase(worker: WorkerHeartbeat) -> bool:
    """Whether inferred progress tells what the worker does. After its training a program may do anything."""
    return worker.source is Source.FRAMEWORK and worker.phase not in {Phase.UNKNOWN, Phase.EXIT}


def usual_of(phase: Phase, usual: Mapping[str, float]) -> float | None:
    """Phases of a step share one value: in which of them the ranks wait for each other is chance.

    But a stall of the storage that once held up the data must not make us patient with a computation for good.
    """
    if phase.in_step:
        known = {item: usual[item.word] for item in Phase if item.in_step and item.word in usual}
        computing = [seconds for item, seconds in known.items() if item is not Phase.DATA]
        return max(computing if computing and phase is not Phase.DATA else known.values(), default=None)
    return usual.get(phase.word) if phase in _STORAGE else None


def ceiling_of(phase: Phase, monitor: Monitor) -> Limit:
    """The longest that the phase may go without progress."""
    return _fixed(_ceiling_setting(phase), monitor)


def _fixed(setting: str, monitor: Monitor) -> Limit:
    seconds = getattr(monitor, setting)
    return Limit(seconds=seconds, ceiling_s=seconds, setting=setting, ceiling_setting=setting)


def _ceiling_setting(phase: Phase) -> str:
    match phase:
        case Phase.COMPILE:
            return "compile_s"
        case Phase.LOAD:
            return "load_s"
        case Phase.DATA | Phase.FORWARD | Phase.BACKWARD | Phase.OPTIMIZER:
            return "step_s"
        case Phase.EVALUATE:
            return "evaluate_s"
        case Phase.SAVE | Phase.PROFILE:
            return "save_s"
        case Phase.UNKNOWN | Phase.START | Phase.EXIT:
            return "start_s"
