"""control.json: what the supervisor asks of the agents. Only the lock's holder writes it."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

from ciuic.formats.decoding import read_record
from ciuic.formats.layout import RunDir
from ciuic.states import ControlPhase
from ciuic.system import files

VERSION = 1


class OrderKind(StrEnum):
    """What can be ordered while a generation runs. Kinds that an agent does not know go to rank 0."""

    CHECKPOINT = "checkpoint"  # rank 0: save now
    PROFILE = "profile"  # rank 0, which tells all: profile the next steps (args: steps, ranks)
    EVIDENCE = "evidence"  # agents: keep where the workers stand, for a verdict; before they are ended
    DUMP = "dump"  # agents: the same, because a person asked
    FLUSH = "flush"  # agents: write the newest complete snapshot as a checkpoint

    @classmethod
    def looks(cls) -> "frozenset[str]":
        """Kinds that agents carry out by looking at their workers."""
        return frozenset({cls.EVIDENCE, cls.DUMP})


@dataclass(frozen=True, kw_only=True)
class Order:
    """A one-off order (`OrderKind`), carried out once per id."""

    id: str
    kind: str
    args: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Control:
    """The whole of control.json. `max_step` -1: no upper bound; `port` 0: not known yet.

    `disk_only`: this generation must not resume from a snapshot, and none from before it is written to disk.
    `warm`: the agents may keep the launchers, and restart only the ranks.
    `after_oom`, `no_parking`: no snapshots are taken, or no ranks parked, since that may have caused a failure.
    `nan_after`: NaN in a custom script earns a restart after this step; at any if it is 0, and never if it is -1.
    `failed_step`, `suspect_step`, `skips`, `trained_s` and `faults`: see `ciuic_hook.shared.training.retry.Retry`.
    """

    attempt: int
    generation: int
    phase: ControlPhase
    members: tuple[str, ...] = ()
    master: str = ""
    port: int = 0
    min_step: int = 0
    max_step: int = -1
    skip_windows: tuple[tuple[int, int], ...] = ()
    hot: Mapping[str, Any] = field(default_factory=dict)
    orders: tuple[Order, ...] = ()
    disk_only: bool = False
    micro_batch: int = 0  # of a generation on fewer nodes; 0: as configured
    warm: bool = False
    failed_step: int = 0
    suspect_step: int = 0
    skips: tuple[tuple[Any, ...], ...] = ()
    trained_s: int = 0
    faults: int = 0
    after_oom: bool = False
    no_parking: bool = False
    nan_after: int = 0
    reached_step: int = 0  # at which the previous start has ended

    @property
    def at(self) -> tuple[int, int]:
        return (self.attempt, self.generation)


def write_control(run: RunDir, control: Control) -> None:
    """Replace control.json atomically."""
    files.replace_json(run.control, {"version": VERSION, **asdict(control)})


def read_control(run: RunDir) -> Control | None:
    """control.json, None when there is none yet.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    return read_record(Control, run.control)


@dataclass(frozen=True, kw_only=True)
class Go:
    """go-gNNNN.json of generation 1, created exclusively by agent 0 (no supervisor is needed to start)."""

    attempt: int
    generation: int
    members: tuple[str, ...]
    master: str
    port: int


def create_go(run: RunDir, go: Go) -> bool:
    """Create the go file exclusively; False if it exists."""
    return files.create_json(run.attempt(go.attempt).go(go.generation), {"version": VERSION, **asdict(go)})


def read_go(run: RunDir, attempt: int, generation: int) -> Go | None:
    """The go file of this generation, None when there is none.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    return read_record(Go, run.attempt(attempt).go(generation))


@dataclass(frozen=True, kw_only=True)
class Claim:
    """attempts/N/claim: which job owns the attempt. A job with another pair writes nothing and exits 77."""

    job_id: str
    restart: int


def claim_attempt(run: RunDir, attempt: int, claim: Claim) -> Claim:
    """Claim the attempt for this job, or learn who has it. Returns the claim that holds."""
    path = run.attempt(attempt).claim
    files.create_json(path, {"version": VERSION, **asdict(claim)})
    holder = read_claim(run, attempt)
    assert holder is not None
    return holder


def read_claim(run: RunDir, attempt: int) -> Claim | None:
    """The claim of this attempt, None when nobody has claimed it."""
    return read_record(Claim, run.attempt(attempt).claim)
