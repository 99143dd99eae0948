"""What DeepSpeed keeps on one rank, by ZeRO stage: the training state, and the buffers for reducing gradients."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ciuic.config import RunConfig
from ciuic.config.memory.blocks import FP32, Block
from ciuic.config.memory.gathering import gathered, stage_3_setting

_FP64 = 8
_FP32_NAMES = ("fp32", "float32", "float", "torch.float32")
_DEEPSPEED_BUCKET = 500_000_000  # elements
_MUON_AT_ONCE = 1 << 27  # elements that Muon puts together and orthogonalizes at a time
_NOT_MODELLED = {
    "zero_optimization": ("zero_quantized_weights", "zero_quantized_gradients", "leaf_module"),
    "bf16": ("bf16_master_weights_and_grads", "bf16_optimizer_states"),
    "fp16": ("fp16_master_weights_and_grads",),
}


def not_modelled(settings: Mapping[str, Any]) -> list[str]:
    """The keys of a DeepSpeed JSON that change the use of memory in ways that are not computed here."""
    found = [key for table, keys in _NOT_MODELLED.items() for key in keys if settings.get(table, {}).get(key)]
    zero = settings.get("zero_optimization", {})
    found += [
        key
        for key, value in zero.items()
        if key.endswith(("_size", "_threshold", "_distance", "_parameters"))
        and isinstance(value, list | dict)
    ]
    secondary = not found and float(zero.get("zero_hpz_partition_size", 1)) > 1
    return [*found, "zero_hpz_partition_size"] if secondary else found


@dataclass(frozen=True, kw_only=True)
class State:
    """Bytes that stay allocated between passes. `checkpointed`: those that each rank saves."""

    device: float
    host: float
    checkpointed: float


class Zero:
    """One rank's memory apart from activations. `width`: bytes of a weight."""

    def __init__(self, config: RunConfig, blocks: Sequence[Block], width: int) -> None:
        settings = config.deepspeed.settings()
        self._zero: Mapping[str, Any] = settings.get("zero_optimization", {})
        self._config, self._blocks, self._width = config, blocks, width
        self.stage, self._ranks = config.deepspeed.zero_stage, config.job.world_size
        accumulated = settings.get("data_types", {}).get("grad_accum_dtype", "fp32")
        self._accumulated = FP32 if str(accumulated).lower() in _FP32_NAMES else width
        sent = settings.get("communication_data_type")
        self._sent = self._accumulated if sent is None else FP32 if str(sent).lower() in _FP32_NAMES else 2
        self._offloaded = config.deepspeed.offload_optimizer and self.stage > 0
        self._sizes = [size for block in blocks for size in block.weights]
        self.parameters = sum(self._sizes)
        self._shard = sum(map(self._shard_of, blocks))
        # DeepSpeed has an optimizer of its own for this case, with whole gradients in both formats.
        self._bf16_optimizer = (
            self.stage == 1
            and config.precision.dtype in {"bf16", "fp8"}
            and self._accumulated == FP32
            and not self._offloaded
        )
        self.bucket = float(self._zero.get("reduce_bucket_size", config.deepspeed.reduce_bucket_size))
        self._overlap = self.stage == 2 and bool(self._zero.get("overlap_comm", self._ranks > 1))

    def _shard_of(self, block: Block) -> float:
        return sum(block.weights) * block.shared_by / (self._ranks if self.stage else 1)

    def _moments(self) -> float:
        """Elements of optimizer state."""
        name = self._config.optimizer.name
        if name == "muon":  # one for the matrices of the decoder layers, AdamW's two for the rest
            return self._shard + sum(self._shard_of(block) for block in self._blocks if block.layer is None)
        return self._shard * (2 if name in {"adamw", "adam"} else 1)

    def state(self) -> State:
        """Weights, accumulated gradients, master weights and optimizer state."""
        shard, width = self._shard, self._width
        optimizer = FP32 * (self._moments() + (shard if self.stage else 0))
        if self.stage == 3:
            weights, gradients = width * shard, self._accumulated * shard
            host = optimizer + gradients + FP32 * shard if self._offloaded else 0
            device = 0 if self._offloaded else optimizer + gradients
            if self._config.deepspeed.offload_param:
                return State(device=device, host=host + weights, checkpointed=optimizer)
            return State(device=device + weights, host=host, checkpointed=optimizer)
        device = width * self.parameters + self._gradients()
        if not self._offloaded:
            return State(device=device + optimizer, host=0, checkpointed=optimizer)
        staging = width * max(self._sizes)
        host = optimizer + (FP32 + width) * shard + staging
        if self._accumulated == width:
            host += width * self._touched()
        return State(device=device + staging, host=host, checkpointed=optimizer)

    def _gradients(self) -> float:
        """Bytes on the device between two micro-batches, below stage 3."""
        if self.stage < 2:
            return (self._accumulated + (self._width if self._bf16_optimizer else 0)) * self.parameters
        if self._accumulated != self._width:
            return FP32 * self._shard
        return 0 if self._offloaded else self._width * self._touched()

    def _groups(self) -> list[list[Block]]:
        """The optimizer's parameter groups, which are sharded and updated one by one: about one for each layer."""
        groups: dict[int, list[Block]] = {}
        for number, block in enumerate(self._blocks):
            if block.weights:
                groups.setdefault(-1 - number if block.layer is None else block.layer, []).append(block)
        return list(groups.values())

    def _touched(self) -> float:
        """Elements of the parameters that reach into this rank's shard: without a float32 buffer they are kept whole."""
        largest = (max(max(block.weights) for block in group) for group in self._groups())
        return min(self.parameters, self._shard + sum(largest))

    def buffers(self) -> float:
        """Bytes that are allocated throughout a backward pass."""
        buckets = self.bucket if self._zero.get("contiguous_gradients", True) else 0
        if self.stage == 3:
            return self._sent * buckets
        if self.stage == 2:
            return self._width * buckets * (1 + self._overlap) + self._copied()
        return self._accumulated * buckets if self.stage == 1 and not self._bf16_optimizer else 0

    def _copied(self) -> float:
        """Bytes of the reduced gradients on their way from the bucket to this rank's shard."""
        return (
            self._width * self._touched() if self._accumulated == self._width and not self._offloaded else 0
        )

    def unbucketed(self, pending: float) -> float:
        """Bytes of a gradient that waits for its reduction outside the bucket."""
        outside = pending > self.bucket or not self._zero.get("contiguous_gradients", True)
        return self._width * pending if self.stage > 1 and outside else 0

    def reduction(self, pending: float) -> float:
        """Bytes of the copies that are made to reduce so many elements at once."""
        if self.stage < 2:
            return 0
        converted = self._sent * pending if self._sent != self._width else 0
        if self.stage == 2:
            return converted + self._width * pending
        from_host = self._accumulated * pending / self._ranks if self._offloaded else 0
        in_place = pending > self.bucket and pending % self._ranks == 0  # one gradient that needs no padding
        return converted + from_host + (0 if in_place else self._sent * pending)

    def gathered(self) -> list[float]:
        """For each block, the bytes of whole weights that stage 3 holds during its backward pass."""
        if self.stage < 3:
            return [0] * len(self._blocks)
        return [self._width * elements for elements in gathered(self._blocks, self._zero)]

    def prefetching(self) -> float:
        """Bytes of the flat buffer that prefetched weights arrive in, before each is copied out of it."""
        if self.stage < 3 or self._ranks == 1:
            return 0
        return self._width * min(self.parameters, stage_3_setting(self._zero, "prefetch_bucket_size"))

    def step(self) -> float:
        """Bytes that the optimizer step takes on the device besides the state."""
        if self._bf16_optimizer or self.stage == 0:  # all gradients are reduced now, through a flat copy
            return max(FP32 * min(self.parameters, _DEEPSPEED_BUCKET), self._update())
        if self.stage == 1:
            flat = self._accumulated * min(self.bucket, self.parameters)
            return self.buffers() + flat + (self._copied() or FP32 * self._shard)
        largest = max(min(size, self._shard_of(block)) for block in self._blocks for size in block.weights)
        return max(_FP64 * largest, self._update()) + (self.buffers() if self.stage == 3 else 0)

    def _update(self) -> float:
        """Bytes of the temporaries for the largest parameter group. AdamW is fused and has none."""
        name = self._config.optimizer.name
        copies = {"muon": 1, "lion": 1, "adagrad": 2}.get(name, 0)
        copies += self.stage == 3 or (self.stage == 2 and self._accumulated == self._width)  # a flat gradient
        groups = [group for group in self._groups() if name != "muon" or group[0].layer is not None]
        shard = max(sum(map(self._shard_of, group)) for group in groups)
        found = 0 if self._offloaded else FP32 * copies * shard
        if name == "muon":  # whole matrices in float32, and four 16-bit stacks in the iteration
            largest = max(size for group in groups for block in group for size in block.weights)
            found += (FP32 + 4 * 2) * min(largest, _MUON_AT_ONCE)
        return found
