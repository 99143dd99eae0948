"""Which numbers of nodes a run can continue on, and with which micro-batch. Pure."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.job_sizes.split import largest_pass
from ciuic.config.memory.capacity import GIB, USABLE_GPU
from ciuic.config.memory.estimate import Estimate, ModelFacts, estimate_from
from ciuic.messages import Message, join

_NAMED = 3  # rejected sizes in a sentence
_BATCH_KEYS = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")


@dataclass(frozen=True, kw_only=True)
class Resources:
    """Bytes of one GPU and of one node's host memory, and what the estimate needs. None: not known."""

    gpu: int | None = None
    host: int | None = None
    model: ModelFacts | None = None


@dataclass(frozen=True, kw_only=True)
class Shape:
    """A possible size. `checked`: its memory was estimated and compared with a known capacity."""

    nodes: int
    micro_batch: int
    checked: bool


@dataclass(frozen=True, kw_only=True)
class Rejected:
    """A size that is not tried. `final`: no smaller one fits either."""

    nodes: int
    why: str
    final: bool = False


def smaller_shapes(config: RunConfig, most: int, resources: Resources) -> Iterator[Shape | Rejected]:
    """Each size below the full one, from `most` nodes down to `job.min_nodes`; none if that is not set."""
    job = config.job
    if not job.min_nodes:
        return
    memory = _Memory(config, resources)
    for nodes in range(min(most, job.nodes - 1), job.min_nodes - 1, -1):
        invalid = _invalid(config, nodes * job.ranks_per_node)
        found = Rejected(nodes=nodes, why=invalid) if invalid else _fitted(config, nodes, memory)
        yield found
        if isinstance(found, Rejected) and found.final:
            return


def rejections(found: Iterable[Shape | Rejected]) -> str:
    """The first sizes that are not tried, and why; "" if there are none."""
    rejected = [
        Message("shapes.rejected_final" if item.final else "shapes.rejected", count=item.nodes, why=item.why)
        for item in found
        if isinstance(item, Rejected)
    ]
    more = len(rejected) - _NAMED
    return join([*rejected[:_NAMED], Message("phrase.more", count=more) if more > 0 else ""])


def _invalid(config: RunConfig, ranks: int) -> str:
    """Why DeepSpeed cannot run on so many ranks; "" if it can."""
    settings = config.deepspeed.settings()
    if fixed := [key for key in _BATCH_KEYS if key in settings]:  # only in runs of earlier versions
        return Message("shapes.fixed_batch", key=fixed[0])
    secondary = settings.get("zero_optimization", {}).get("zero_hpz_partition_size", 1)
    groups = {
        "deepspeed.expert_parallel": config.deepspeed.expert_parallel,
        "zero_hpz_partition_size": int(float(secondary)) if isinstance(secondary, int | float | str) else 1,
    }
    for key, size in groups.items():
        if size > 1 and ranks % size:
            return Message("shapes.group", key=key, size=size, ranks=ranks)
    return ""


class _Memory:
    """Compares shapes with the capacities. What the full size needs is known to fit, whatever the estimate says."""

    def __init__(self, config: RunConfig, resources: Resources) -> None:
        self._config, self._resources = config, resources
        capacity = resources.gpu if config.job.gpus_per_node else resources.host
        self._full = self._estimate(config.job.nodes, config.batch.micro_batch_size)
        self._usable = USABLE_GPU * resources.gpu if resources.gpu and config.job.gpus_per_node else math.inf
        self._too_large: tuple[int, str] | None = None
        self.known = self._full is not None and capacity is not None

    def shortage(self, nodes: int, micro_batch: int) -> str:
        """What does not fit; "" if everything does or nothing is known. Sizes must be asked for from the largest down.

        A micro-batch that did not fit is not estimated again for fewer nodes: a large job has hundreds of sizes.
        """
        if self._too_large is not None and micro_batch >= self._too_large[0]:
            return self._too_large[1]
        if found := self._compare(nodes, micro_batch):
            self._too_large = (micro_batch, found)
        return found

    def _compare(self, nodes: int, micro_batch: int) -> str:
        found, full, host = self._estimate(nodes, micro_batch), self._full, self._resources.host
        if found is None or full is None:
            return ""
        if (need := found.device.total) > max(self._usable, full.device.total):
            return Message("shapes.gpu", need=need / GIB, usable=self._usable / GIB, micro=micro_batch)
        job = self._config.job
        sharing, at_full_size = (
            (nodes, job.nodes) if executor_of(job).one_machine else (1, 1)
        )  # nodes on one host
        if host and (need := found.node * sharing) > max(host, full.node * at_full_size):
            return Message("shapes.host", need=need / GIB, size=host / GIB, micro=micro_batch)
        return ""

    def _estimate(self, nodes: int, micro_batch: int) -> Estimate | None:
        config, model = self._config, self._resources.model
        changed = {
            "job": config.job.model_copy(update={"nodes": nodes}),
            "batch": config.batch.model_copy(update={"micro_batch_size": micro_batch}),
        }
        return estimate_from(config.model_copy(update=changed), model) if model else None


def _fitted(config: RunConfig, nodes: int, memory: _Memory) -> Shape | Rejected:
    """The configured micro-batch, halved until it fits."""
    batch, ranks = config.batch, nodes * config.job.ranks_per_node
    limit = batch.micro_batch_size
    while True:
        size = _micro_batch(config, ranks, limit)
        if size > batch.micro_batch_size and (not memory.known or 0 < batch.max_micro_batch_size < size):
            code = "shapes.above_limit" if memory.known else "shapes.above_configured"
            return Rejected(nodes=nodes, why=Message(code, ranks=ranks, micro=size))
        if not (shortage := memory.shortage(nodes, size)):
            return Shape(nodes=nodes, micro_batch=size, checked=memory.known)
        if size > limit or size == 1:
            return Rejected(nodes=nodes, why=shortage, final=size == 1)
        limit = -(-size // 2)


def _micro_batch(config: RunConfig, ranks: int, limit: int) -> int:
    """The largest pass under this limit. A growing global batch may be any multiple of the full number of ranks."""
    batch = config.batch
    if batch.adaptive != "grow":
        return largest_pass(batch.global_batch_size, ranks, limit)
    return max(limit, 2 if config.job.world_size % ranks else 1)
