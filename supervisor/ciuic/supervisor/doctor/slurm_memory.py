"""Checks the memory that Slurm gives a job that requests none."""

from ciuic.config import RunConfig
from ciuic.config.memory.capacity import GIB, requested_memory
from ciuic.messages import Message
from ciuic.slurm.limits.defaults import LEAST_PER_GPU, default_memory, needed_memory
from ciuic.slurm.limits.site import Record, Site
from ciuic.supervisor.doctor.finding import Finding, State, ok

_ID = "slurm.memory"
# Without an estimate: what a node of eight GPUs, with eight CPUs for each, should get at least.
_USUAL_GPUS, _USUAL_CPUS = 8, 64


def judge_default_memory(site: Site, config: RunConfig | None) -> list[Finding]:
    """Without a recipe, the partition with the least memory counts."""
    if config is not None and (request := requested_memory(config.job)):
        return [ok(_ID, Message("doctor.memory_requested", option=request.source))]
    gpus, cpus, need = _USUAL_GPUS, _USUAL_CPUS, _USUAL_GPUS * LEAST_PER_GPU
    if config is not None:
        gpus, cpus, need = config.job.gpus_per_node, config.job.cpus_per_node, needed_memory(config)
    defaults = [
        found
        for partition in _partitions(site, config) or [{}]
        if (found := default_memory(partition, site.config, gpus, cpus))
    ]
    if not defaults:
        return [ok(_ID, Message("doctor.memory_unlimited"))]
    size, setting = min(defaults)
    what = Message("doctor.memory_default", setting=setting, size=size / GIB, gpus=gpus)
    if size >= need:
        return [ok(_ID, what)]
    return [
        Finding(
            id=_ID,
            state=State.WARN,
            what=what,
            why=Message("doctor.memory_why", need=need / GIB),
            fix=Message("doctor.memory_fix"),
        )
    ]


def _partitions(site: Site, config: RunConfig | None) -> list[Record]:
    """Those in which the job may run; without a recipe, the default one and those with GPUs."""
    if config is not None:
        return site.partitions_named(config.job.partition)
    return [
        *site.partitions_named(""),
        *(item for item in site.partitions if "gres/gpu" in item.get("TRES", "")),
    ]
