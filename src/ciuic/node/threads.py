"""How many compute threads each worker can run without competing with the others for CPUs."""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from fractions import Fraction
from pathlib import Path

from ciuic.node.memory_limit import control_groups
from ciuic.node.tree import read


def thread_counts(
    cpus: Sequence[Collection[int]], *, limit: float = math.inf, agents: int = 1
) -> tuple[int, ...]:
    """For each worker its share of the CPUs that it may run on, at least 1.

    `limit`: how many CPUs the job may keep busy on this machine. `agents`: how many such groups of workers run on it.
    """
    users = Counter(cpu for own in cpus for cpu in own)
    shares = (min(sum(Fraction(1, users[cpu]) for cpu in own), limit / len(cpus)) for own in cpus)
    return tuple(max(1, math.floor(share / agents)) for share in shares)


def cpu_quota(root: Path = Path("/")) -> float:
    """The number of CPUs that this process's control groups allow, as in `docker run --cpus`; inf without a quota."""
    lowest = math.inf
    for folder, v2 in control_groups(root, "cpu"):
        names = ("cpu.max",) if v2 else ("cpu.cfs_quota_us", "cpu.cfs_period_us")
        match " ".join(read(folder / name) or "" for name in names).split():
            case [quota, period] if quota.isdecimal() and period.isdecimal():
                lowest = min(lowest, int(quota) / int(period))
    return lowest
