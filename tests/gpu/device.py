"""How tests start processes on the simulated device, and read what happened there."""

import json
import os
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
TRACE = "SIMULATED_CUDA_TRACE"  # a folder; each process appends its events to a file of its own
ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent / "simulated" / "site"), str(REPOSITORY)]),
    "DS_ACCELERATOR": "cuda",
}
MIXED = "same device"  # in the error for tensors on two devices
VARIABLE = "CIUIC_TEST_DEVICE"


@dataclass(frozen=True, kw_only=True)
class Device:
    """What the tests run on: the simulated device, unless `make test-gpu` describes another in VARIABLE."""

    simulated: bool = True
    count: int = 8
    has_fp8: bool = True
    has_flash: bool = True

    @property
    def ranks(self):
        return min(2, self.count)

    @property
    def environment(self):
        return ENVIRONMENT if self.simulated else {"DS_ACCELERATOR": "cuda"}


DEVICE = Device(**json.loads(os.environ.get(VARIABLE, "{}")))


class Trace:
    """The events of a run's ranks in order of time: `sync`, `nccl`, `gloo` and `hazard`."""

    def __init__(self, folder):
        lines = [line for path in folder.glob("*.jsonl") for line in path.read_text().splitlines()]
        self.events = sorted(map(json.loads, lines), key=lambda event: event["at"])

    def select(self, kind, **fields):
        """For example `select("sync", rank=0, step=2, phase="forward")`; `step` counts finished steps."""
        return [event for event in self.events if event.items() >= {"kind": kind, **fields}.items()]

    def count(self, kind, **fields):
        """(name, site) → how often."""
        return Counter((event["name"], event["site"]) for event in self.select(kind, **fields))

    def peak(self, key="device_bytes", rank=0):
        """The most bytes of live tensors at one time; the other key is `host_bytes`."""
        return max(event[key] for event in self.events if event["rank"] == rank)
