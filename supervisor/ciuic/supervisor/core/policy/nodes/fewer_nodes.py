"""The size at which a run continues in its job when too few nodes are left for the full one (`job.min_nodes`)."""

from dataclasses import dataclass

from ciuic.config.job_sizes.capacities import GPU_MIB, HOST_MIB
from ciuic.config.job_sizes.choice import Rejected, Resources, Shape, rejections, smaller_shapes
from ciuic.config.memory.capacity import GIB, named_gpu, requested_memory
from ciuic.messages import Message, join
from ciuic.supervisor.core.model.reduced import shape_failed
from ciuic.supervisor.core.policy.case import DecisionInput


@dataclass(frozen=True, kw_only=True)
class Reduction:
    """`nodes` 0: no smaller size is possible. `text`: the size and why it is not larger, or why there is none."""

    nodes: int = 0
    micro_batch: int = 0
    text: str = ""


def reduction(case: DecisionInput, usable: int) -> Reduction:
    """The largest possible size of at most `usable` nodes."""
    job = case.config.job
    if not job.min_nodes:
        return Reduction()
    if obstacle := _obstacle(case, usable):
        return Reduction(text=obstacle)
    rejected: list[Rejected] = []
    for item in smaller_shapes(case.config, usable, _resources(case)):
        if isinstance(item, Shape):
            size = Message("shapes.reduced", count=item.nodes, total=job.nodes, micro=item.micro_batch)
            text = join([size, rejections(rejected), "" if item.checked else Message("shapes.unchecked")])
            return Reduction(nodes=item.nodes, micro_batch=item.micro_batch, text=text)
        rejected.append(item)
    return Reduction(text=rejections(rejected))


def _obstacle(case: DecisionInput, usable: int) -> str:
    """What rules out every smaller size in this job; "" if nothing does."""
    job, generations = case.config.job, case.newest.generations if case.newest else ()
    if not any(item.members for item in generations):
        return Message("shapes.never_started")
    for item in generations:
        if item.failure is not None and shape_failed(case.history, item.failure):
            return Message("shapes.failed", count=len(item.members), total=job.nodes)
    return Message("shapes.below_minimum", least=job.min_nodes) if usable < job.min_nodes else ""


def _resources(case: DecisionInput) -> Resources:
    """A GPU size in the recipe comes first, then what the agents have measured, then the GPU type that the job names."""
    job = case.config.job
    named, requested = (None, None) if case.local else (named_gpu(job), requested_memory(job))
    gpu = int(job.gpu_memory_gib * GIB) or _reported(case, GPU_MIB) or (named.size if named else None)
    limits = (_reported(case, HOST_MIB), requested.size if requested else None)
    return Resources(gpu=gpu, host=min(filter(None, limits), default=None), model=case.observation.model)


def _reported(case: DecisionInput, key: str) -> int | None:
    """Bytes on the smallest node. Agents report none without their preflight check."""
    reports = (beat.health.get("preflight") for _, beat in case.observation.agents)
    sizes = (report.get(key) for report in reports if isinstance(report, dict))
    return min((size << 20 for size in sizes if isinstance(size, int) and size > 0), default=None)
