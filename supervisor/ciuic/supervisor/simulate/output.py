"""The types of `ciuic simulate --json`."""

from typing import Any, Literal

from typing_extensions import TypedDict

from ciuic.supervisor.simulate.ledger import Loss


class Bottleneck(TypedDict):
    cause: Loss
    share: float
    what: str


class Spread(TypedDict):
    sd: float
    min: float
    max: float


class Sensitivity(TypedDict):
    what: str
    ettr: float
    gain: float


class SnapshotCosts(TypedDict):
    interval_steps: int
    stall_s: float
    held_s: float
    sealed_s: float
    replicated: bool
    local_restore_s: float
    peer_restore_s: float
    flush_s: float


class SnapshotInput(TypedDict):
    """`source` is the preset's, where `origin` is "preset"."""

    name: str
    value: float
    origin: Literal["preset", "assumed", "given", "implied"]
    source: str


class Summary(TypedDict):
    version: Literal[1]
    simulated: Literal[True]
    ettr: float
    ettr_with_spares: float
    definition: str
    losses: dict[Loss, float]
    loss_shares: dict[Loss, float]
    bottleneck: Bottleneck
    expected: float | None
    elapsed_s: float
    useful_s: float
    gpu_hours_lost: float
    replicas: int
    seed: int
    spread: Spread
    faults: dict[str, float]
    counts: dict[str, float]
    false_kills_per_1000_h: float
    interval_s: float
    mtbf_s: float | None
    snapshots: SnapshotCosts | None
    snapshots_off: Literal["", "setting", "downtime", "size", "limit"]
    inputs: dict[str, Any]


class SimulationJson(Summary):
    preset: str
    published: str
    sources: list[str]
    sensitivity: list[Sensitivity]
    snapshot_inputs: list[SnapshotInput]
