"""Requests for GPUs and memory that contradict the recipe or each other, and would fail only after submission."""

import os
import re
from collections.abc import Iterator

from ciuic.agent.diagnostics import devices
from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.memory.capacity import HOST_AMOUNT, HOST_OPTIONS, named_gpus, sbatch_options
from ciuic.config.sections.job import Job
from ciuic.messages import Message
from ciuic.node.gpu_health import accessible
from ciuic.system.errors import located, warning

_BEFORE_AMPERE = {"t4", "v100"}
_LACKING = {
    "bf16": _BEFORE_AMPERE,
    "fp8": {*_BEFORE_AMPERE, "a10", "a30", "a40", "a100", "a800", "a6000", "3090"},
}
_LARGEST_GPU_GIB = 1024
_NVML_S = 5.0


def gpu_warnings(config: RunConfig) -> Iterator[str]:
    """For `check` and `submit`."""
    job = config.job
    found = [*_slurm_request(job), *_precision(config)] if executor_of(job).scheduler else [*_local_gpus(job)]
    if not job.command and job.ranks_per_node < job.gpus_per_node:
        idle = Message("check.idle_gpus", ranks=job.ranks_per_node, gpus=job.gpus_per_node)
        found.append(located("job.ranks_per_node", idle))
    if job.gpu_memory_gib > _LARGEST_GPU_GIB:
        found.append(located("job.gpu_memory_gib", Message("check.not_gib", size=job.gpu_memory_gib)))
    return map(warning, found)


def _slurm_request(job: Job) -> Iterator[str]:
    options = sbatch_options(job)
    given = [name for name in HOST_OPTIONS if name in options]
    if len(given) > 1:
        yield located("job.sbatch", Message("check.memory_twice", names=", ".join(given)))
    for name in given:
        if not HOST_AMOUNT.fullmatch(options[name].strip()):
            yield located(f"job.sbatch.{name}", Message("check.memory_amount", value=options[name]))
    counts = re.findall(r"(?:^|,)(?:gres[:/])?gpu:(?:[^:,]+:)?(\d+)(?=,|$)", options.get("gres", ""))
    if counts and (count := sum(map(int, counts))) < job.gpus_per_node:
        yield located("job.sbatch.gres", Message("check.gres_too_few", n=count, gpus=job.gpus_per_node))


def _precision(config: RunConfig) -> Iterator[str]:
    dtype = config.precision.dtype
    if config.job.command or not config.job.gpus_per_node or config.precision.fp8_emulate:
        return
    for name in sorted({name for _, name in named_gpus(config.job)} & _LACKING.get(dtype, set())):
        instead = "fp16" if name in _BEFORE_AMPERE else "bf16"
        text = Message("check.gpu_lacks_dtype", gpu=name.upper(), dtype=dtype, instead=instead)
        yield located("precision.dtype", text)


def _local_gpus(job: Job) -> Iterator[str]:
    """An explicit selection may name MIG instances, which NVML does not count; `submit` checks its length."""
    if not job.gpus_per_node or "CUDA_VISIBLE_DEVICES" in {*os.environ, *job.environment}:
        return
    try:
        count = len(accessible(devices.ask(seconds=_NVML_S)))
    except devices.DevicesError as error:
        yield located("job.gpus_per_node", Message("check.gpus_unknown", error=error.args[0]))
        return
    if count < job.gpus_per_node:
        text = Message("preflight.too_few_gpus", count=count, needed=job.gpus_per_node)
        yield located("job.gpus_per_node", text)
