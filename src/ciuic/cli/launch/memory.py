"""The memory estimate beside what the job will get: lines for `check`, and warnings for `check` and `submit`."""

import os
from collections.abc import Iterator

from ciuic.agent.diagnostics import devices
from ciuic.cli.launch.shapes import shape_lines, shape_warnings
from ciuic.config import Problem, RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.job_sizes.choice import Rejected, Resources, Shape, smaller_shapes
from ciuic.config.memory.advice import savings
from ciuic.config.memory.blocks import FP32
from ciuic.config.memory.capacity import GIB, USABLE_GPU, Capacity, named_gpu, requested_memory
from ciuic.config.memory.estimate import Estimate, ModelFacts, Unknown, estimate_memory, read_model_facts
from ciuic.config.sections.job import Job
from ciuic.messages import Message, join
from ciuic.node.gpu_health import visible
from ciuic.system.errors import warning

_ASSUMED_GIB = 80
_LARGEST_NODE = 4096 * GIB
_NVML_S = 5.0


class MemoryReport:
    """Empty for a custom script."""

    def __init__(self, config: RunConfig) -> None:
        self._config, job = config, config.job
        self._estimate = None if job.command else estimate_memory(config)
        known = isinstance(self._estimate, Estimate)
        self._gpu = _gpu_capacity(job) if known and job.gpus_per_node else None
        self._host = requested_memory(job) if executor_of(job).scheduler else _this_machine()
        self._nodes = 1 if not executor_of(job).one_machine else job.nodes  # that share a host
        self._shapes = self._smaller_shapes() if job.min_nodes else []

    def lines(self) -> Iterator[str]:
        yield from self._estimate_lines()
        yield from shape_lines(self._config, self._shapes)

    def _smaller_shapes(self) -> list[Shape | Rejected]:
        facts = read_model_facts(self._config)
        resources = Resources(
            gpu=self._gpu.size if self._gpu else None,
            host=self._host.size if self._host else None,
            model=facts if isinstance(facts, ModelFacts) else None,
        )
        return list(smaller_shapes(self._config, self._config.job.nodes, resources))

    def _estimate_lines(self) -> Iterator[str]:
        found, gpu, host = self._estimate, self._gpu, self._host
        if isinstance(found, Unknown):
            yield Message("memory.unknown", why=found.why)
        if not isinstance(found, Estimate):
            return
        if gpu and gpu.size:
            peak = found.device
            line = Message(
                "memory.gpu",
                need=peak.total / GIB,
                state=peak.state / GIB,
                activations=peak.activations / GIB,
                buffers=peak.buffers / GIB,
                size=gpu.size / GIB,
                source=gpu.source,
            )
            yield join([line, Message("memory.compiled") if self._config.model.compile_layers else ""])
        limit: str = Message("memory.not_requested")
        if host:
            limit = (
                Message("memory.limit", size=host.size / GIB, source=host.source)
                if host.size
                else host.source
            )
        yield Message("memory.host", rank=found.host / GIB, node=found.node / GIB, limit=limit)

    def warnings(self) -> Iterator[str]:
        yield from shape_warnings(self._config, self._shapes)
        found, gpu, host = self._estimate, self._gpu, self._host
        if not isinstance(found, Estimate):
            return
        if gpu and gpu.size and (need := found.device.total) > USABLE_GPU * gpu.size:
            yield warning(
                Message(
                    "memory.gpu_exceeded" if need > gpu.size else "memory.gpu_tight",
                    need=need / GIB,
                    size=gpu.size / GIB,
                    source=gpu.source,
                    advice=join(savings(self._config, need) or [Message("memory.smaller_model")], "list"),
                )
            )
        if host and host.size and (need := found.node * self._nodes) > host.size:
            yield warning(
                Message(
                    "memory.host_exceeded"
                    if executor_of(self._config.job).scheduler
                    else "memory.machine_exceeded",
                    need=need / GIB,
                    size=host.size / GIB,
                    source=host.source,
                )
            )


def v4_problem(config: RunConfig) -> Problem | None:
    """DeepSeek-V4 has no estimate. Refuse it if the routed experts alone exceed the memory of a GPU, or of a node at the start."""
    model, job = config.model, config.job
    sharded = config.deepspeed.zero_stage == 3 and not model.init_from
    if job.command or model.family != "deepseek_v4":
        return None
    each = FP32 * 3 * model.layers * model.routed_experts * model.hidden_size * model.moe_intermediate_size
    need = each * (job.ranks_per_node if not executor_of(job).one_machine else job.world_size)
    host = requested_memory(job) if executor_of(job).scheduler else _this_machine()
    assumed = (_LARGEST_NODE, Message("memory.largest_node"))
    size, source = (host.size, host.source) if host and host.size else assumed
    what = Message("memory.v4_whole", rank=each / GIB, need=need / GIB, size=size / GIB, source=source)
    where = "model.init_from" if model.init_from else "model.hf_config"
    if need > size and not sharded:
        return Problem(where=where, what=what)
    state = 3 * each / job.world_size  # master weights, gradients and at least one moment
    gpu = _gpu_capacity(job) if job.gpus_per_node and not config.deepspeed.offload_optimizer else None
    if gpu and gpu.size and state > gpu.size:
        what = Message("memory.v4_state", need=state / GIB, size=gpu.size / GIB, source=gpu.source)
        return Problem(where=where, what=what)
    return None


def _gpu_capacity(job: Job) -> Capacity:
    if job.gpu_memory_gib:
        return Capacity(size=int(job.gpu_memory_gib * GIB), source="job.gpu_memory_gib")
    if executor_of(job).scheduler and (named := named_gpu(job)):
        return Capacity(size=named.size, source=Message("memory.gpu_named", name=named.source))
    if size := _smallest_local_gpu(
        os.environ.get("CUDA_VISIBLE_DEVICES") if not executor_of(job).scheduler else None
    ):
        return Capacity(size=size, source=Message("memory.gpu_here"))
    return Capacity(size=_ASSUMED_GIB * GIB, source=Message("memory.gpu_assumed"))


def _smallest_local_gpu(names: str | None) -> int:
    """Bytes; 0 if NVML finds none."""
    try:
        gpus = devices.ask(seconds=_NVML_S)
    except devices.DevicesError:
        return 0
    if names is not None:
        gpus = tuple(visible(gpus, names))
    return min((int(gpu["memory_total_mib"]) << 20 for gpu in gpus if "memory_total_mib" in gpu), default=0)


def _this_machine() -> Capacity:
    size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return Capacity(size=size, source=Message("memory.this_machine"))
