"""What a heartbeat tells of where a rank's time goes: `spent` by phase, and the rest packed into `details`."""

from collections.abc import Mapping
from typing import NamedTuple

from ciuic_hook.shared.measuring import stopwatch

PHASES, COMPUTE, APART = stopwatch.PHASES, stopwatch.COMPUTE, stopwatch.APART
ENDED = "timed"
"""In a heartbeat's health: `generation`, and for each ended rank in `ranks`, its number, `spent` and `details`."""
GROUPS = {"data": ("data",), "compute": COMPUTE, "wait": ("wait",), "other": ("other",)}
LAST_STAGE = 2


class Details(NamedTuple):
    """Means over the same steps as `spent`; 0 is unknown. A later release only appends fields.

    In `spent` and `step_s`, saves and evaluations are means over the whole training; `apart_s` is their recent mean.
    """

    step_s: float = 0.0
    apart_s: float = 0.0
    timed: float = 0.0  # the number of steps in the sample
    data_sd: float = 0.0  # standard deviations from step to step
    work_sd: float = 0.0
    size_sd: float = 0.0
    size: float = 0.0  # values in a step's batches
    samples: float = 0.0
    tokens: float = 0.0
    loader: float = 0.0  # 1 + its workers, if a DataLoader is used
    calls: float = 0.0  # 1 if the start of the forward pass is seen
    overlapped: float = 0.0  # 1 if some collectives run beside the passes
    host_clock: float = 0.0  # 1 on a device that has no CUDA events
    stage: float = 0.0  # 1 in a pipeline, or LAST_STAGE
    token_s: float = 0.0  # the time of one token at the GPU's peak
    grown: float = 0.0  # 1 + the index in GROUPS of what has grown most since the fastest steps
    steps: float = 0.0  # running totals, without saves and evaluations
    total_s: float = 0.0

    def packed(self) -> str:
        return " ".join(
            f"{value:.{12 if name in {'steps', 'total_s'} else 4}g}" for name, value in self._asdict().items()
        )

    @classmethod
    def of(cls, packed: str) -> "Details":
        return cls(*map(float, packed.split()[: len(cls._fields)]))


def total(spent: Mapping[str, float], phases: tuple[str, ...]) -> float:
    return sum([spent.get(phase, 0.0) for phase in phases])
