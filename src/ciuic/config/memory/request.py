"""Parses Slurm's sizes, and the three ways in which a job requests memory. Pure."""

import re
from collections.abc import Mapping

_SIZE = re.compile(r"(\d{1,15}(?:\.\d{1,9})?)([kmgtp]?)b?")


def size_bytes(text: str) -> int:
    """A size such as `64G`, in MiB without a unit; 0 if it is none."""
    found = _SIZE.fullmatch(text.strip().lower())
    return int(float(found[1]) * (1024 << 10 * "kmgtp".index(found[2] or "m"))) if found else 0


def bytes_per_node(options: Mapping[str, str], *, cpus: int, gpus: int) -> int:
    """What sbatch's memory options give a node; 0 for all of its memory, or the cluster's default."""
    counts = {"mem": 1, "mem-per-cpu": cpus, "mem-per-gpu": gpus}
    return next(filter(None, (size_bytes(options.get(name, "")) * n for name, n in counts.items())), 0)
