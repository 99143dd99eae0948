"""Stack dumps and other evidence, collected before the workers of a generation are killed.

The agent of each node writes `attempts/N/evidence/gNNNN/<node>.json`; the supervisor reads them and says in two lines
what they mean. Any program may add two files beside its progress record (see `ciuic.trainer.runtime.debug_dump`).
"""

import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from ciuic.formats.decoding import Text, from_json
from ciuic.messages import restore_codes, with_codes
from ciuic.system import files

VERSION = 1
STACK_SIGNAL = signal.SIGUSR2  # a worker that catches it writes its Python stacks into STACKS
STACKS = ".stacks"  # what follows the progress record's path: stacks written by faulthandler
WAKE = ".wake"  # a FIFO: a byte in it asks for the flight recorder's entries
FLIGHT = ".flight"  # those entries, as JSON
NCCL = ".nccl-"  # prefix of torch's own FIFO and dump for NCCL (rank and `.pipe` follow)


@dataclass(frozen=True, kw_only=True)
class Frame:
    """`file` as the interpreter knows it, "" for a frame of native code; then `name` is the symbol."""

    name: str
    file: str = ""
    line: int = 0

    @property
    def where(self) -> str:
        """`step.py:88`, "" for native code."""
        return f"{self.file.rpartition('/')[2]}:{self.line}" if self.file else ""


@dataclass(frozen=True, kw_only=True)
class Thread:
    """One thread's stack, innermost frame first. `active`: on a CPU when it was looked at."""

    name: str
    frames: tuple[Frame, ...]
    active: bool = False


@dataclass(frozen=True, kw_only=True)
class Collective:
    """One entry of a rank's flight recorder. `done`: this rank has seen it complete. `at`: UTC seconds of the call.

    `out_of_turn`: this rank had made the same call before, but never straight after the one that it made last.
    """

    group: str
    ranks: tuple[int, ...]  # of the group; () where the recorder does not tell
    seq: int
    name: str
    sizes: str
    done: bool
    at: float = 0.0
    out_of_turn: bool = False


@dataclass(frozen=True, kw_only=True)
class WorkerEvidence:
    """One worker that was alive. `source`: how its stacks were taken, "" when they could not be; then `problem`.

    The main thread comes first. `flight`: why there are no `collectives`, "" when there are.
    """

    rank: int
    pid: int
    phase: str = ""
    step: int = -1
    os_state: str = ""
    source: str = ""
    problem: str = ""
    threads: tuple[Thread, ...] = ()
    collectives: tuple[Collective, ...] = ()
    flight: Text = ""
    waits: bool = (
        False  # by the hook: its main thread stands still in a backward pass or in a wait for a call
    )
    lines: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class NodeEvidence:
    """What one node's agent kept. `gpus`: NVML's figures of each device; `problems`: what could not be collected."""

    node: str
    attempt: int
    generation: int
    why: str
    took_s: float = 0.0
    workers: tuple[WorkerEvidence, ...] = ()
    gpus: tuple[Mapping[str, Any], ...] = ()
    problems: tuple[str, ...] = ()
    files: tuple[str, ...] = field(default=())
    at: float = 0.0  # UTC seconds at which the collection began, by the clock of `Collective.at`; 0: unknown
    loaders: tuple[WorkerEvidence, ...] = ()  # the busy loader processes of ranks that wait for a batch
    batches: Mapping[str, str] = field(default_factory=dict)  # those ranks → a `batch.Batch` as JSON


def reads_batch(worker: WorkerEvidence) -> bool:
    """Whether its main thread is inside a DataLoader of torch."""
    frames = worker.threads[0].frames if worker.threads else ()
    return any(frame.file.endswith("/data/dataloader.py") for frame in frames)


def write_evidence(directory: Path, found: NodeEvidence) -> None:
    """The node's index, whole or not at all."""
    # The stored format has them beside the workers, not inside.
    flights = with_codes({"flights": [worker.flight for worker in found.workers]})
    files.replace_json(directory / f"{found.node}.json", {"version": VERSION, **asdict(found), **flights})


def evidence_nodes(directory: Path) -> tuple[str, ...]:
    """Nodes whose index is there."""
    if not directory.is_dir():
        return ()
    return tuple(sorted(path.stem for path in directory.glob("*.json") if not path.name.startswith(".")))


def read_evidence(directory: Path, node: str) -> NodeEvidence | None:
    """One node's index, None when there is none.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    path = directory / f"{node}.json"
    value = files.read_json(path)
    if value is None:
        return None
    try:
        for worker, flight in zip(value["workers"], restore_codes(value).get("flights", ()), strict=False):
            worker["flight"] = flight
    except (KeyError, TypeError) as error:
        raise ValueError(f"{path}: {type(error).__name__}: {error}") from error
    return from_json(NodeEvidence, value, path)


def readable_evidence(directory: Path, nodes: Iterable[str]) -> list[NodeEvidence]:
    """Of these nodes. An index that cannot be read stays in the directory for people."""
    found = []
    for node in nodes:
        with suppress(OSError, ValueError):
            found.append(read_evidence(directory, node))
    return list(filter(None, found))
