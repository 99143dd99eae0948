"""GPU hardware faults, as an agent reports them in its heartbeat."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from ciuic.messages import Message

# pynvml's texts for two error codes, as they appear under the `*_problem` keys of a GPU's figures.
LOST = "GPU is lost"
RESET_REQUIRED = "GPU requires restart"


class FaultKind(StrEnum):
    """What is wrong with a GPU. The comments say what `GpuFault.detail` holds."""

    XID = "xid"  # the Xid number
    LOST = "lost"
    ECC = "ecc"  # the number of new errors
    NVLINK_DOWN = "nvlink_down"  # the link
    NVLINK_RECOVERY = "nvlink_recovery"  # the link
    RECOVERY_ACTION = "recovery_action"  # the action
    REMAP_FAILED = "remap_failed"
    REMAP_PENDING = "remap_pending"
    UNUSABLE = "unusable"  # NVML's error


@dataclass(frozen=True, kw_only=True)
class GpuFault:
    """`gpu` is NVML's index, as `nvidia-smi` shows it inside the job. `age_s`: seconds since the agent saw the fault."""

    gpu: int
    kind: FaultKind
    detail: str = ""
    age_s: float = 0.0

    @property
    def message(self) -> str:
        """The GPU and the cause."""
        return Message(f"gpu_health.fault_{self.kind}", gpu=self.gpu, detail=self.detail)


def uncontained(faults: Iterable[GpuFault]) -> bool:
    """Whether the driver says that corrupt data has spread."""
    return any((fault.kind, fault.detail) == (FaultKind.XID, "95") for fault in faults)


def query_errors(figures: Mapping[str, Any]) -> set[str]:
    """The errors with which NVML answered the queries about one GPU."""
    return {value for name, value in figures.items() if name.endswith("_problem")}
