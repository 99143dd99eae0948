"""The heartbeat: what a node agent reports once a second, in a file of fixed size rewritten in place.

One write of header, checksum and JSON; no rename, so that thousands of nodes cost the metadata server
nothing. A reader that meets a write half done sees a wrong checksum and reads None: unknown, not dead.
"""

import json
import math
import operator
import os
import zlib
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from pydantic_core import from_json

from ciuic.formats.decoding import AnyPhase, AnySource, Real
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.non_finite import NonFinite
from ciuic.formats.protocol.shortening import PACKED, shortened, unpacked
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import restore_codes, with_codes
from ciuic.states import AgentPhase, Phase, Source
from ciuic.system.nfs import make_directory, open_shared

SIZE = 8192
UNFIT = "unfit"
"""In a heartbeat's health: `why` its node was left out before it trained."""
_MAGIC = b"CIUICBT1"
_HEADER = len(_MAGIC) + 16  # magic, 8 hex digits of length, 8 of CRC-32
_PHASES = {phase.word: phase for phase in Phase}
_AGENT_PHASES = {phase.value: phase for phase in AgentPhase}
_SELDOM = {
    "busy": None,
    "quiet_s": None,
    "details": "",
    "save_error": "",
    "source": Source.PROGRAM,
    "stand_in": False,
    "stopped_s": None,
    "stopped_process": "",
    "inactive_s": None,
}
# These raise KeyError if a field without a default is missing.
_WORKER_KEYS = operator.itemgetter("rank", "local_rank", "pid")
_BEAT_KEYS = operator.itemgetter("node", "attempt", "generation", "sequence")
_NEW, _SET = object.__new__, object.__setattr__
_T = TypeVar("_T")
_FAULT_KINDS = {kind.value: kind for kind in FaultKind}


@dataclass(frozen=True, kw_only=True)
class WorkerHeartbeat:
    """One worker. `idle_s`: seconds since its counter moved, on the agent's own monotonic clock.

    `exit_code` is None while it lives; negative for a signal, as in `subprocess`. `exit_age_s` counts from
    the moment that the agent reaped it. `os_state`: the kernel's letter for the process (T: stopped, D: in an
    uninterruptible call), "" where it was not read. While the counter stands still, `busy` is how many cores the
    process keeps busy and `quiet_s` for how long (s) it has neither read nor written; None: not measured. `spent`: mean
    seconds a step by phase, lately; empty before that can be told. It and `details` are described in `speed.py`.
    `save_error`: why its newest checkpoint could not be written. `source`: where step, phase and loss come from.
    """

    rank: int
    local_rank: int
    pid: int
    step: int = 0
    micro_step: int = 0
    phase: AnyPhase = Phase.UNKNOWN
    loss: Real = math.nan
    tokens: int = 0
    idle_s: float = 0.0
    exit_code: int | None = None
    exit_age_s: float = 0.0
    os_state: str = ""
    busy: float | None = None
    quiet_s: float | None = None
    spent: Mapping[str, float] = field(default_factory=dict)
    details: str = ""
    save_error: str = ""
    source: AnySource = Source.PROGRAM
    stand_in: bool = False  # the command that starts the ranks; `rank` is its node's index
    stopped_s: float | None = None  # how long it, or `stopped_process`, has been stopped without a break
    stopped_process: str = ""  # a descendant that is stopped, as "python (pid 12)"
    inactive_s: float | None = None  # since it or a descendant computed, moved data or waited for storage


@dataclass(frozen=True, kw_only=True)
class Heartbeat:
    """One node. `sequence` moves with every heartbeat; `port` is the listening socket for the next generation."""

    node: str
    attempt: int
    generation: int
    sequence: int
    phase: AgentPhase
    pid: int = 0
    host: str = ""
    ready_for: int = 0  # the generation for which everything here is prepared; 0: none
    address: str = ""
    port: int = 0
    done_code: int | None = None  # exit code with which this agent means to leave
    workers: tuple[WorkerHeartbeat, ...] = ()
    orders_done: tuple[str, ...] = ()
    usual: Mapping[str, float] = field(default_factory=dict)
    """Phase word → longest time (s) for which a worker's counter stood still in it and then moved on, since the
    first step of this generation was done. From this the observer learns the run's own limits (design rule 8)."""
    health: Mapping[str, Any] = field(default_factory=dict)
    notes: tuple[str, ...] = ()  # what hides nowhere else: fallbacks, settings that could not be applied
    gpu_faults: tuple[GpuFault, ...] = ()  # since the agent started, oldest first
    launched: bool = False
    """A launcher or script starts the ranks, so the recipe does not tell their number. `workers` are the ranks found
    on this node, or the command itself while there are none; only `done_code` says that the node has finished."""
    world_size: int = 0  # as this node's ranks report it; 0: unknown
    output_idle_s: float | None = None  # since a custom script wrote any output; None: none was started here
    signal: str = ""  # "USR1" or "TERM": how Slurm has asked this agent to end
    non_finite: NonFinite | None = None  # in this generation of a custom script
    capabilities: tuple[str, ...] = ()  # that all of `workers` have reported
    parked: tuple[int, ...] = ()
    """Ready for a warm restart: the number of ranks here, and their world size. Empty if no process is left."""
    training: TrainingStatus | None = None  # of a custom script
    task: int | None = None  # the agent's number in its Slurm step, if that has an output file for each task


def encode(beat: Heartbeat) -> bytes:
    """SIZE bytes. What does not fit is shortened: progress, GPU faults and the health that policy reads stay."""
    value = asdict(beat)
    for key in ("gpu_faults", "signal", "non_finite", "capabilities", "parked", "training"):
        if not value[key]:
            del value[key]
    if beat.training is not None:
        value["training"] = beat.training.compact()
    if not beat.launched:
        del value["launched"], value["world_size"]
    value = {key: item for key, item in value.items() if item is not None or key == "done_code"}
    for worker in value["workers"]:
        _compact(worker)
    body = json.dumps({"version": 1, **value, **_codes(beat)}, ensure_ascii=False).encode(errors="replace")
    if len(body) > SIZE - _HEADER:
        body = json.dumps({"version": 1, **value}, ensure_ascii=False).encode(errors="replace")
    if len(body) > SIZE - _HEADER:
        body = shortened(value, SIZE - _HEADER)
    if len(body) > SIZE - _HEADER:
        raise ValueError(
            f"a beat of {len(body)} bytes does not fit {SIZE}: {len(beat.workers)} workers on one node"
        )
    return (_MAGIC + b"%08x%08x" % (len(body), zlib.crc32(body)) + body).ljust(SIZE, b"\0")


def _compact(worker: dict[str, Any]) -> None:
    """As JSON, without the keys that are seldom set."""
    worker["phase"] = worker["phase"].word
    worker["loss"] = worker["loss"] if math.isfinite(worker["loss"]) else None
    for key, default in _SELDOM.items():
        if worker[key] == default:
            del worker[key]


def _codes(beat: Heartbeat) -> dict[str, Any]:
    """Message codes, only where the supervisor quotes the text: it decodes thousands of heartbeats a second."""
    coded = with_codes({"notes": beat.notes}) if beat.done_code is not None else {}
    if UNFIT in beat.health:
        coded["health"] = {**beat.health, UNFIT: with_codes(beat.health[UNFIT])}
    return coded


def decode(data: bytes) -> Heartbeat | None:
    """The heartbeat in these bytes; None if they are torn, empty or of another make."""
    if data[: len(_MAGIC)] != _MAGIC:
        return None
    try:
        length, checksum = int(data[8:16], 16), int(data[16:24], 16)
        body = data[_HEADER : _HEADER + length]
        if len(body) != length or zlib.crc32(body) != checksum:
            return None
        return _beat(_parse(body))
    except (ValueError, KeyError, TypeError):
        return None


def _parse(body: bytes) -> Any:
    try:
        return from_json(body)  # twice as fast, but it refuses lone surrogates
    except ValueError:
        return json.loads(body)


def _beat(value: dict[str, Any]) -> Heartbeat:
    if "notes_code" in value:
        value = restore_codes(value)
    if UNFIT in value["health"]:
        value["health"][UNFIT] = restore_codes(value["health"][UNFIT])
    if PACKED in value:
        value["workers"] = unpacked(value.pop(PACKED))
    _BEAT_KEYS(value)
    value["phase"] = _AGENT_PHASES.get(value["phase"], AgentPhase.UNKNOWN)
    value.setdefault("usual", {})
    for key, convert in _CONVERTED:
        if key in value:
            value[key] = convert(value[key])
    return _instance(Heartbeat, value)


def _workers(items: list[dict[str, Any]]) -> tuple[WorkerHeartbeat, ...]:
    unknown = Phase.UNKNOWN  # looking up a member of an enum is slow
    for item in items:
        _WORKER_KEYS(item)
        item["phase"] = _PHASES.get(item["phase"], unknown)
        if item["loss"] is None:
            item["loss"] = math.nan
        if "source" in item:
            item["source"] = Source.of(item["source"])
        if "spent" not in item:
            item["spent"] = {}
    return tuple([_instance(WorkerHeartbeat, item) for item in items])


def _instance(kind: type[_T], attributes: dict[str, Any]) -> _T:
    """Several times faster than the constructor of a frozen dataclass.

    Missing keys read as the defaults of the class. Keys of a later release are no fields, and so change nothing.
    """
    instance = _NEW(kind)
    _SET(instance, "__dict__", attributes)
    return instance


def _gpu_faults(items: list[dict[str, Any]]) -> tuple[GpuFault, ...]:
    """A kind from a later release still means that the GPU cannot be used."""
    return tuple(
        GpuFault(
            gpu=item["gpu"],
            kind=_FAULT_KINDS.get(item["kind"], FaultKind.UNUSABLE),
            detail=item["detail"],
            age_s=item["age_s"],
        )
        for item in items
    )


_CONVERTED: tuple[tuple[str, Callable[[Any], object]], ...] = (
    ("workers", _workers),
    ("orders_done", tuple),
    ("notes", tuple),
    ("gpu_faults", _gpu_faults),
    ("non_finite", NonFinite.of),
    ("capabilities", tuple),
    ("parked", tuple),
    ("training", TrainingStatus.of),
)


class HeartbeatFile:
    """The writing side: one descriptor held open, one pwrite and one fsync a heartbeat."""

    def __init__(self, path: Path) -> None:
        make_directory(path.parent, parents=True)
        self._descriptor = open_shared(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)

    def write(self, beat: Heartbeat) -> None:
        os.pwrite(self._descriptor, encode(beat), 0)
        os.fsync(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)


def read_beat(path: Path) -> Heartbeat | None:
    """The newest heartbeat, opened afresh; None when torn or not there yet. Other errors are raised."""
    try:  # thousands a second: without the layers of open()
        descriptor = open_shared(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        return decode(os.read(descriptor, SIZE))
    finally:
        os.close(descriptor)
