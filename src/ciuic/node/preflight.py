"""Preflight checks of a node's GPUs, memory, disks and run directory. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ciuic.formats.protocol.gpu_recovery import DRAIN_AND_RESET, RECOVER_IMEX
from ciuic.messages import Message, join
from ciuic.system.cuda_version import Mismatch

_FOREIGN_MIB = 1024  # less is a display, a monitor, a server that shares the device on purpose
_UNSEEN = 0.1  # share of a GPU's memory: more than an idle driver keeps for itself
_MEMORY = (512 << 20, 0.1)  # bytes below which nothing starts; share of all below which people are told
_JOB_MEMORY = 2 << 30  # a job's limit is told below this, or below the memory of its GPUs
# Free bytes in /dev/shm and the temporary directory: the same two. ciuic keeps only small files there, no snapshots.
_SPACE = (1 << 20, 1 << 30)
SHM = "/dev/shm"  # noqa: S108
_SLOW_S = 1.0  # one small synced write in the shared directory
_CLOCK_S = 1.0


@dataclass(frozen=True, kw_only=True)
class Foreign:
    """A process on a GPU that is not ours."""

    gpu: int
    pid: int
    mib: int
    name: str = ""


@dataclass(frozen=True, kw_only=True)
class Shared:
    """A probe file in the run directory. `offset_s`: how far the server's clock is before ours; None: not known.

    `free`: bytes that are left there.
    """

    problem: str = ""
    write_s: float = 0.0
    offset_s: float | None = None
    free: int | None = None


@dataclass(frozen=True, kw_only=True)
class Figures:
    """What was seen. `gpus` as `ciuic.agent.diagnostics.devices` gives them; `gpus_problem`: why there are none.

    `memory` and `memory_free` are the machine's, `memory_limit` is the job's. `cuda`: why torch cannot use the GPUs.
    `removes_ipc`: logind empties the user's part of /dev/shm at a logout. `shm_size`: its capacity, 0 if unknown.
    """

    gpus_wanted: int = 0
    gpus: Sequence[Mapping[str, Any]] = ()
    gpus_problem: str = ""
    foreign: Sequence[Foreign] = ()
    memory_free: int | None = None
    memory: int | None = None
    space: Mapping[str, int] = field(default_factory=dict)
    shared: Shared = Shared()
    memory_limit: int | None = None
    cuda: Mismatch | None = None
    removes_ipc: bool = False
    shm_size: int = 0


@dataclass(frozen=True, kw_only=True)
class Fitness:
    """`problems` keep the node out; `notes` are told. `misconfigured`: a problem lies in the installed software."""

    problems: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    misconfigured: bool = False


def judge(seen: Figures) -> Fitness:
    """What speaks against this node, each in a sentence that names the thing and the figure."""
    problems: list[str] = []
    notes: list[str] = []
    cuda = [(not seen.cuda.everywhere, seen.cuda.message)] if seen.cuda else []
    memory = (*_memory(seen), *_memory_limit(seen))
    for grave, text in (*cuda, *_gpus(seen), *memory, *_space(seen), *_shared(seen.shared)):
        (problems if grave else notes).append(text)
    return Fitness(
        problems=tuple(problems), notes=tuple(notes), misconfigured=any(grave for grave, _ in cuda)
    )


def _gpus(seen: Figures) -> Iterator[tuple[bool, str]]:
    if not seen.gpus_wanted:
        return
    if seen.gpus_problem:
        yield True, seen.gpus_problem
        return
    if len(seen.gpus) < seen.gpus_wanted:
        yield True, Message("preflight.too_few_gpus", count=len(seen.gpus), needed=seen.gpus_wanted)
    for gpu in seen.gpus:
        yield from _gpu(gpu)
    for one in seen.foreign:
        process = f"{one.pid} ({one.name})" if one.name else one.pid
        found = Message("preflight.foreign_process", gpu=one.gpu, process=process, mib=one.mib)
        yield one.mib >= _FOREIGN_MIB, found


def _gpu(gpu: Mapping[str, Any]) -> Iterator[tuple[bool, str]]:
    index, action = gpu["index"], gpu.get("recovery_action", "none")
    remapped = gpu.get("remapped") or {}
    if remapped.get("failed"):
        yield True, Message("preflight.remap_failed", gpu=index)
    if remapped.get("pending"):
        yield action != DRAIN_AND_RESET, Message("preflight.remap_pending", gpu=index)
    if action != "none":
        text: str = Message("preflight.recovery_action", gpu=index, action=action)
        if action == RECOVER_IMEX:
            text = join([text, Message("gpu_health.fix_imex")])
        yield action != DRAIN_AND_RESET, text
    for what in (
        "handle",
        "uuid",
        "memory_used_mib",
    ):  # nothing works on a device that does not even answer these
        if problem := gpu.get(f"{what}_problem"):
            yield True, Message("preflight.gpu_error", gpu=index, error=problem)
    if gpu.get("ecc_uncorrected"):
        yield False, Message("preflight.ecc_errors", gpu=index, count=gpu["ecc_uncorrected"])
    used, total = gpu.get("memory_used_mib") or 0, gpu.get("memory_total_mib") or 0
    seen = sum(one["mib"] for one in gpu.get("processes", ()))
    # Only told: where the processor shares this memory, the page cache may lie in it.
    if used - seen > _UNSEEN * total > 0:
        yield (
            False,
            Message(
                "preflight.unattributed_memory", gpu=index, used=(used - seen) / 1024, total=total / 1024
            ),
        )
    if slowdown := gpu.get("slowdown"):
        yield False, Message("preflight.throttled", gpu=index, reasons=", ".join(slowdown))


def _memory(seen: Figures) -> Iterator[tuple[bool, str]]:
    if seen.memory_free is None or seen.memory is None:
        return
    least, share = _MEMORY
    if seen.memory_free < max(least, share * seen.memory):
        text = Message(
            "preflight.low_memory", free=seen.memory_free / 1000000000.0, total=seen.memory / 1000000000.0
        )
        yield seen.memory_free < least, text


def _memory_limit(seen: Figures) -> Iterator[tuple[bool, str]]:
    """The limit comes from the job's request and would be the same on another node, so it keeps no node out."""
    if seen.memory_limit is None or seen.memory is None:
        return
    on_gpus = sum(gpu.get("memory_total_mib", 0) for gpu in seen.gpus) << 20
    # Slurm keeps a little of the memory back even from a job that asks for all of it.
    if seen.memory_limit < min(max(_JOB_MEMORY, on_gpus), seen.memory / 2):
        yield False, Message("preflight.memory_limit", limit=seen.memory_limit / 1e9, total=seen.memory / 1e9)


def _space(seen: Figures) -> Iterator[tuple[bool, str]]:
    least, few = _SPACE
    for place, free in seen.space.items():
        if place == SHM and 0 < seen.shm_size < few:
            yield free < least, Message("preflight.small_shm", size=seen.shm_size >> 20, free=free / 2**20)
        elif free < few:
            yield free < least, Message("preflight.low_space", path=place, free=free / 1000000000.0)
    if seen.removes_ipc:
        yield False, Message("preflight.remove_ipc")


def _shared(shared: Shared) -> Iterator[tuple[bool, str]]:
    if shared.problem:
        yield True, Message("preflight.run_directory_unusable", error=shared.problem)
        return
    if shared.free is not None and shared.free < _SPACE[1]:  # for all nodes alike: none is to blame
        yield False, Message("preflight.run_directory_low_space", free=shared.free / 1000000000.0)
    if shared.write_s > _SLOW_S:
        yield False, Message("preflight.slow_fsync", seconds=shared.write_s)
    if shared.offset_s is not None and abs(shared.offset_s) > _CLOCK_S + shared.write_s:
        side = "behind" if shared.offset_s > 0 else "ahead"
        yield False, Message(f"preflight.clock_{side}", seconds=abs(shared.offset_s))
