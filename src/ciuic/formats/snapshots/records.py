"""What a snapshot consists of, and where its files are. Pure.

A snapshot is a checkpoint whose files are in the memory of nodes: it has the same name, files and manifest fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ciuic.formats.checkpoints.manifest import Manifest
from ciuic.formats.decoding import from_json
from ciuic_hook.shared.snapshots.client import SOCKET_VARIABLE as SOCKET_VARIABLE  # noqa: PLC0414
from ciuic_hook.shared.training.choice import Tier as Tier  # noqa: PLC0414

DISK_ONLY_VARIABLE = "CIUIC_DISK_ONLY"
"""Set to 1 if this generation must not resume from a snapshot."""
FLUSHED = "flushed"
"""True in a manifest's `facts` if the agents wrote the checkpoint from a snapshot."""


@dataclass(frozen=True, kw_only=True)
class Located:
    """A snapshot of which every file has a verified copy. `holders`: file name → nodes that have it, best first."""

    name: str
    manifest: Manifest  # without shards
    holders: Mapping[str, tuple[str, ...]]
    tier: Tier
    ranks: Mapping[str, int] = field(
        default_factory=dict, compare=False
    )  # file name → the rank that wrote it


@dataclass(frozen=True, kw_only=True)
class Search:
    """The newest usable snapshot, if any. `problem`: why a newer one, or any, is damaged or lost."""

    found: Located | None = None
    problem: str = ""


@dataclass(frozen=True, kw_only=True)
class Part:
    """One rank's files of the snapshot `name`, written on `node`. Only rank 0's manifest counts."""

    name: str
    rank: int
    node: str
    files: tuple[str, ...]
    manifest: Manifest

    def encode(self) -> dict[str, Any]:
        return {**vars(self), "manifest": encode_manifest(self.manifest)}


def encode_manifest(manifest: Manifest) -> dict[str, Any]:
    """For JSON, without the shards."""
    return {**vars(manifest), "shards": (), "facts": dict(manifest.facts)}


def decode_manifest(value: Mapping[str, Any]) -> Manifest:
    return from_json(Manifest, {**value, "shards": ()})
