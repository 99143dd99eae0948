"""Closed-form results that the simulation is checked against.

All times in one unit, whichever. M: mean running time between failures of the job; D: mean dead time of one
failure (detect, decide, queue, restart, load); Δ (`interval`): productive time between two saves; w (`stall`):
standstill of a save; ℓ (`lag`): time after the stall until the save can be resumed from.
"""

import math
from dataclasses import dataclass
from statistics import NormalDist

_NEVER = (
    700.0  # so many failures between two saves: none comes about, and e to that power is no number any more
)


def ettr(mtbf: float, dead: float, interval: float, stall: float = 0.0, lag: float = 0.0) -> float:
    """Exact share of useful time when exponential failures strike only while the job trains.

    Δ·e^(-ℓ/M) / ((M+D)·(e^((Δ+w)/M) - 1)). Independent of the distribution of D. Saved work of a cycle is
    Δ·Σ P(T ≥ k(Δ+w)+ℓ), a cycle lasts M+D on average.
    """
    if math.isinf(mtbf):
        return interval / (interval + stall)
    if (interval + stall) / mtbf > _NEVER:
        return 0.0
    return interval * math.exp(-lag / mtbf) / ((mtbf + dead) * math.expm1((interval + stall) / mtbf))


@dataclass(frozen=True, kw_only=True)
class Saving:
    """One way to keep the state: Δ, w and ℓ."""

    interval: float
    stall: float
    lag: float


def ettr_tiered(mtbf: float, dead: float, disk: Saving, memory: Saving, disk_share: float) -> float:
    """The same with snapshots beside checkpoints, where `disk_share` of the failures go back to the checkpoint.

    Each failure loses what `ettr` says of its own tier, and the other tier's stalls slow training by Δ/(Δ+w).
    Accurate while both intervals are short against M.
    """

    def resuming_from(used: Saving, other: Saving) -> float:
        pace = other.interval / (other.interval + other.stall)
        return pace * ettr(mtbf, dead, used.interval, used.stall, used.lag)

    return disk_share * resuming_from(disk, memory) + (1 - disk_share) * resuming_from(memory, disk)


def spares_needed(in_repair: float, certainty: float = 0.99) -> int:
    """Least S with P(nodes in repair ≤ S) ≥ certainty.

    Nodes in repair are Poisson with mean nodes·rate·E[repair], whatever the distribution of repair times
    (M/G/∞), as long as the job keeps its size.
    """
    if in_repair > 500:  # e^-ρ leaves the range of a float; the normal law is as good there
        return math.ceil(NormalDist(in_repair + 0.5, math.sqrt(in_repair)).inv_cdf(certainty))
    term = total = math.exp(-in_repair)
    count = 0
    while total < certainty and count < 1_000_000:
        count += 1
        term *= in_repair / count
        total += term
    return count
