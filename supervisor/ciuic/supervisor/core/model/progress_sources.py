"""What a worker's heartbeat can be trusted to say, by the source of its progress."""

from collections.abc import Iterable
from operator import attrgetter

from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import Phase, Source

_COUNTS_STEPS = frozenset({Source.PROGRAM, Source.FRAMEWORK})
STOPPED = frozenset({"T", "t"})
_KIND = attrgetter("source", "phase", "step", "stand_in", "os_state", "exit_code", "save_error")
_UNWATCHED_S = 20.0
_SIGNAL_LAG_S = 2.0  # progress from before a stop may be seen this much later


def signal_of(worker: WorkerHeartbeat) -> Source:
    """The worker's source of progress; PROCESS for a program that has not reported any."""
    unreported = worker.step <= 0 and worker.source is Source.PROGRAM and worker.phase is Phase.UNKNOWN
    return Source.PROCESS if unreported else worker.source


def knows_step(worker: WorkerHeartbeat) -> bool:
    """Whether the worker's step may be shown and compared."""
    return worker.step > 0 or signal_of(worker) in _COUNTS_STEPS


def common_step(workers: Iterable[WorkerHeartbeat]) -> int:
    """Steps that every worker that counts them has completed; 0 if none counts them, -1 without workers."""
    listed = witnesses(workers)
    # A rank that has yet to report has completed nothing; a rank with a weaker source will never say.
    counted = [item.step for item in listed if knows_step(item) or item.source is Source.PROGRAM]
    return min(counted, default=0 if listed else -1)


def is_stopped(worker: WorkerHeartbeat) -> bool:
    """Whether a signal or a debugger has stopped the worker."""
    return worker.exit_code is None and worker.os_state in STOPPED


def is_frozen(worker: WorkerHeartbeat, idle_s: float) -> bool:
    """Whether a stop holds up the training, which has been idle for `idle_s`.

    A rank is needed by the others. A launcher, a client of srun or a child process may not be.
    """
    return is_stopped(worker) and (
        not (worker.stand_in or worker.stopped_process) or idle_s + _SIGNAL_LAG_S >= (worker.stopped_s or 0.0)
    )


def has_signal(worker: WorkerHeartbeat) -> bool:
    """Whether the worker's idle time says anything about its progress."""
    return signal_of(worker) is not Source.PROCESS


def has_stepped(worker: WorkerHeartbeat, resume_step: int | None) -> bool:
    """Whether the worker has trained in this generation, as far as its source can tell."""
    match signal_of(worker):
        case Source.PROGRAM:
            return resume_step is not None and worker.step > resume_step
        case Source.FRAMEWORK:  # the next training of a script counts from 0 again
            return resume_step is not None and worker.step not in {0, resume_step}
        case Source.LOG:
            return worker.step > 0
        case Source.ACTIVITY:
            return True
        case Source.PROCESS:
            return False


def witnesses(workers: Iterable[WorkerHeartbeat]) -> list[WorkerHeartbeat]:
    """The workers whose progress is the run's: the ranks, or the command if it alone has a signal or there is no rank."""
    listed = list(workers)
    ranks = [item for item in listed if not item.stand_in]
    if any(map(has_signal, ranks)):
        if any(map(is_unwatched, ranks)) and steps_are_timed(ranks):
            return [item for item in ranks if not is_unwatched(item)]
        return ranks
    return [item for item in listed if has_signal(item)] or ranks or listed


def is_unwatched(worker: WorkerHeartbeat) -> bool:
    """If other ranks train, it is this rank's records that are missing, and not its progress."""
    return worker.idle_s > _UNWATCHED_S and not (
        has_signal(worker) or worker.stand_in or worker.os_state in STOPPED or worker.exit_code is not None
    )


def steps_are_timed(workers: Iterable[WorkerHeartbeat]) -> bool:
    """Whether some worker has done several steps in this generation."""
    return any(item.spent for item in workers)


def distinct(workers: Iterable[WorkerHeartbeat]) -> list[WorkerHeartbeat]:
    """Enough of the workers to tell whether any or all of them meet a condition of this module.

    For a healthy run of any size that is a few: one of each kind, and the one that has been idle longest.
    """
    listed = list(workers)
    kinds = list(dict(zip(map(_KIND, listed), listed, strict=True)).values())
    idlest = max(listed, key=attrgetter("idle_s"), default=None)
    if idlest is None or idlest.idle_s > _UNWATCHED_S or any(item.os_state in STOPPED for item in kinds):
        return listed
    return [*kinds, idlest]
