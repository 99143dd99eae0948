"""The memory and CPUs that Slurm gives a job that requests none, and what the job needs."""

import re
from collections.abc import Iterator

from ciuic.config import RunConfig
from ciuic.config.memory.capacity import GIB
from ciuic.config.memory.estimate import Estimate, estimate_memory
from ciuic.messages import Message, join
from ciuic.slurm.limits.demand import Demand
from ciuic.slurm.limits.site import Record, Site
from ciuic.system.errors import located

LEAST_PER_GPU = 16 * GIB  # without an estimate


def needed_memory(config: RunConfig) -> int:
    """Bytes per node."""
    estimate = estimate_memory(config)
    gpus = config.job.gpus_per_node
    return estimate.node if isinstance(estimate, Estimate) else max(GIB, gpus * LEAST_PER_GPU)


def default_memory(partition: Record, cluster: Record, gpus: int, cpus: int) -> tuple[int, str] | None:
    """Bytes per node, and the setting that gives them. The partition's go before the cluster's; 0 is no limit."""
    cpus = cpus or gpus * _setting("DefCpuPerGPU", partition, cluster) or 1
    if gpus and (each := _setting("DefMemPerGPU", partition, cluster)):
        return gpus * each << 20, f"DefMemPerGPU={each}"
    for record in (partition, cluster):
        for name, count in (("DefMemPerCPU", cpus), ("DefMemPerNode", 1)):
            if each := _setting(name, record):
                return count * each << 20, f"{name}={each}"
    return None


def too_little_memory(site: Site, demand: Demand, config: RunConfig) -> Iterator[str]:
    """A warning, without its prefix."""
    if demand.names_memory:
        return
    defaults = [
        found
        for partition in site.partitions_named(demand.option("partition"))
        if (found := default_memory(partition, site.config, demand.gpus, _cpus(site, partition, demand)))
    ]
    if defaults and (least := min(defaults))[0] < (need := needed_memory(config)):
        what = Message("doctor.memory_default", setting=least[1], size=least[0] / GIB, gpus=demand.gpus)
        why = Message("doctor.memory_why", need=need / GIB)
        yield located("job.sbatch.mem", join([what, why, Message("limits.request_memory")]))


def too_few_cpus(site: Site, demand: Demand, config: RunConfig) -> Iterator[str]:
    """A warning, without its prefix: ranks share a CPU, or there is none beside the GPUs' to load data."""
    partitions, ranks = site.partitions_named(demand.option("partition")), config.job.ranks_per_node
    if partitions and not demand.names_cpus:
        cpus = min(_cpus(site, partition, demand) for partition in partitions)
        if 0 < cpus < max(ranks, demand.gpus + 1):
            what = Message("limits.few_cpus", cpus=cpus, ranks=ranks, gpus=demand.gpus)
            yield located("job.cpus_per_node", what)


def _cpus(site: Site, partition: Record, demand: Demand) -> int:
    """Per node; 0 if the job gets whole nodes of unknown size."""
    whole = partition.get("OverSubscribe") == "EXCLUSIVE" or "linear" in site.config.get("SelectType", "")
    if whole or "exclusive" in demand.options:
        name = partition["PartitionName"]
        return min((item.cpus for item in site.node_types if item.partition == name), default=0)
    per_gpu = 0 if demand.names_cpus else _setting("DefCpuPerGPU", partition, site.config)
    return max(demand.cpus, demand.all_cpus // demand.nodes, demand.gpus * per_gpu)


def _setting(name: str, *records: Record) -> int:
    """The first positive value, which may be a part of JobDefaults."""
    texts = (f"{name}={record.get(name, '')},{record.get('JobDefaults', '')}" for record in records)
    matches = (re.search(rf"\b{name}=([1-9]\d*)", text) for text in texts)
    return next((int(match[1]) for match in matches if match), 0)
