"""Changes to a recipe that would save GPU memory, found by estimating each of them."""

import math
from collections.abc import Iterator
from typing import Any

from ciuic.config import RunConfig
from ciuic.config.memory.estimate import Estimate, estimate_memory
from ciuic.config.run_config import BETWEEN
from ciuic.messages import Message

_WORTHWHILE = 0.95  # of the present peak
_MOST = 4


def savings(config: RunConfig, peak: int) -> list[str]:
    """The single changes that lower `peak` bytes the most, best first."""
    found = []
    for text, section, values in _changes(config):
        changed = config.model_copy(update={section: getattr(config, section).model_copy(update=values)})
        if section == "deepspeed" and any(check(changed) for needs, check in BETWEEN if section in needs):
            continue
        estimate = estimate_memory(changed)
        if isinstance(estimate, Estimate) and estimate.device.total <= _WORTHWHILE * peak:
            found.append((estimate.device.total, text))
    return [text for _, text in sorted(found, key=lambda pair: pair[0])[:_MOST]]


def _changes(config: RunConfig) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(description, section, new values)."""
    batch, zero, job = config.batch, config.deepspeed, config.job
    yield 'memory.recompute = "all"', "memory", {"recompute": "all"}
    yield "memory.loss_chunk_tokens = 1024", "memory", {"loss_chunk_tokens": 1024}
    for key, least in (("micro_batch_size", 1), ("sequence_length", 2)):
        half = max(least, getattr(batch, key) // 2)
        yield Message("memory.smaller", key=f"batch.{key}"), "batch", {key: half}
    for stage in range(max(2, zero.zero_stage + 1), 4):
        yield f"deepspeed.zero_stage = {stage}", "deepspeed", {"zero_stage": stage}
    if not config.model.dense:
        size = math.gcd(config.model.routed_experts, job.ranks_per_node)
        yield f"deepspeed.expert_parallel = {size}", "deepspeed", {"expert_parallel": size}
    yield "deepspeed.offload_optimizer = true", "deepspeed", {"offload_optimizer": True}
    if zero.zero_stage == 3:
        yield "deepspeed.offload_param = true", "deepspeed", {"offload_param": True}
    if config.precision.dtype in {"bf16", "fp8"}:
        settings = zero.settings() | {"data_types": {"grad_accum_dtype": "bf16"}}
        yield Message("memory.bf16_gradients"), "deepspeed", {"config": "", "inline": settings}
    yield Message("memory.more_ranks"), "job", {"nodes": 2 * job.nodes}
