"""The memory that a job's sbatch options give it: on the host, and on a GPU of the type that they name. Pure."""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ciuic.config.memory.request import bytes_per_node
from ciuic.config.sections.job import Job

GIB = 1 << 30
USABLE_GPU = 0.9  # the rest of a GPU is left for the CUDA context, NCCL and fragmentation
HOST_OPTIONS = ("mem", "mem-per-cpu", "mem-per-gpu")
HOST_AMOUNT = re.compile(r"(\d+)([kmgt]?)b?", re.IGNORECASE)  # sbatch accepts fewer sizes than Slurm prints
_GPU_OPTIONS = ("gres", "gpus-per-node", "gpus", "gpus-per-task", "constraint")
# Nominal sizes in GiB; the first is taken unless the name has another.
_GPUS: Mapping[str, tuple[int, ...]] = {
    "t4": (16,),
    "v100": (32, 16),
    "a10": (24,),
    "a30": (24,),
    "a40": (48,),
    "a100": (80, 40),
    "a800": (80, 40),
    "a6000": (48,),
    "3090": (24,),
    "4090": (24,),
    "l4": (24,),
    "l20": (48,),
    "l40": (48,),
    "h20": (96, 141),
    "h100": (80, 94),
    "h800": (80,),
    "h200": (141,),
    "gh200": (96, 144),
    "b200": (180,),
}


@dataclass(frozen=True, kw_only=True)
class Capacity:
    """`size` in bytes, None if it is all of the node's memory or cannot be known. `source`: where it is from."""

    size: int | None
    source: str


def requested_memory(job: Job) -> Capacity | None:
    """Host memory per node; None if the job leaves it to the cluster's default."""
    options = sbatch_options(job)
    name = next((name for name in HOST_OPTIONS if name in options), None)
    if name is None:
        return None
    size = bytes_per_node({name: options[name]}, cpus=job.cpus_per_node, gpus=job.gpus_per_node)
    return Capacity(size=size or None, source=f"--{name}={options[name]}")


def named_gpu(job: Job) -> Capacity | None:
    """The smallest of `named_gpus`; None if the job names no known type."""
    size, name = min(named_gpus(job), default=(0, ""))
    return Capacity(size=size * GIB, source=name) if name else None


def named_gpus(job: Job) -> list[tuple[int, str]]:
    """(GiB, name) of the GPU types that the options name, or failing that the partition."""
    options = sbatch_options(job)
    requested = " ".join(options[name] for name in _GPU_OPTIONS if name in options)
    return _gpus_in(requested.lower()) or _gpus_in(job.partition.lower())


def _gpus_in(text: str) -> list[tuple[int, str]]:
    found = [(int(part[1]), part[0]) for part in re.finditer(r"\dg\.(\d+)gb", text)]  # MIG instances
    for name, sizes in _GPUS.items():
        if re.search(rf"(?:(?<![a-z])|gpu|dgx|hgx|rtx|tesla|nvidia){name}(?!\d)", text):
            named = [size for size in sizes if re.search(rf"(?<![\dal:]){size}(?!\d)", text)]
            found.append((min(named, default=sizes[0]), name))
    return found


def sbatch_options(job: Job) -> dict[str, str]:
    """`job.sbatch` with the options spelled as sbatch does."""
    return {key.replace("_", "-"): value for key, value in job.sbatch.items()}
