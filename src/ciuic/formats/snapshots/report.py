"""What an agent reports about its snapshots, in the `health` of its heartbeat."""

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

from ciuic.formats.decoding import Text, from_json
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.messages import restore_codes, with_codes

SNAPSHOTS = "snapshots"


class Mode(StrEnum):
    """What a node does with snapshots."""

    ON = "on"  # keeps them, and replicates them if the job has another node
    LOCAL = "local"  # keeps them, but cannot replicate them
    OFF = "off"


@dataclass(frozen=True, kw_only=True)
class SnapshotReport:
    """One node's snapshots. `reason`: why the mode is not ON. `step`: of the newest it holds a part of, -1 for none.

    `flushed_bytes` grows while the node writes a snapshot to disk. `full_folder` and `needed_bytes` are set while
    that waits for room. `released_bytes`: what it held until seconds ago. `near_limit`: the node is short of memory.
    """

    mode: Mode = Mode.ON
    reason: Text = ""
    step: int = -1
    held_bytes: int = 0
    flushed_bytes: int = 0
    full_folder: str = ""
    needed_bytes: int = 0
    released_bytes: int = 0
    near_limit: bool = False

    def encode(self) -> dict[str, Any]:
        value = {**asdict(self), "reason": self.reason}
        if not self.full_folder:
            del value["full_folder"], value["needed_bytes"]
        for key in ("released_bytes", "near_limit"):
            if not value[key]:
                del value[key]
        return with_codes(value)


def snapshot_report(beat: Heartbeat) -> SnapshotReport | None:
    """None if this agent has no snapshot server, or its report cannot be understood."""
    try:
        return from_json(SnapshotReport, restore_codes(beat.health[SNAPSHOTS]))
    except (AttributeError, KeyError, TypeError, ValueError):
        return None
