"""The peak of one rank's live tensors, on its device and on the host, from the recipe alone."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ciuic.config import RunConfig
from ciuic.config.conversations import has_local_conversations
from ciuic.config.memory.blocks import FP32, Block, Network, model_settings
from ciuic.config.memory.capacity import GIB
from ciuic.config.memory.zero import Zero, not_modelled
from ciuic.config.models.size import vocabulary_size
from ciuic.messages import Message

_PROCESS = GIB // 2  # Python, torch and DeepSpeed after their imports


@dataclass(frozen=True, kw_only=True)
class Peak:
    """Bytes at the fullest moment. `buffers`: gradient buckets, gathered weights and the optimizer's temporaries."""

    state: int
    activations: int
    buffers: int

    @property
    def total(self) -> int:
        return self.state + self.activations + self.buffers


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """`host`: bytes of the fullest rank, with `device` in it if that is the CPU. `node`: of all ranks of one node."""

    device: Peak
    host: int
    node: int


@dataclass(frozen=True, kw_only=True)
class Unknown:
    why: str


@dataclass(frozen=True, kw_only=True)
class ModelFacts:
    """What the estimate reads from files. `settings`: the model's config.json."""

    vocabulary: int
    packed: bool
    settings: Mapping[str, Any]


def estimate_memory(config: RunConfig) -> Estimate | Unknown:
    """For the configured micro-batch. The CUDA context, NCCL's buffers and fragmentation are not included."""
    facts = read_model_facts(config)
    return facts if isinstance(facts, Unknown) else estimate_from(config, facts)


def read_model_facts(config: RunConfig) -> ModelFacts | Unknown:
    """The input of `estimate_from`, or why there is no estimate for this recipe."""
    if config.job.command:
        return Unknown(why=Message("memory.custom_script"))
    if config.model.family == "deepseek_v4":
        return Unknown(why=Message("memory.family", family=config.model.family))
    if keys := not_modelled(config.deepspeed.settings()):
        return Unknown(why=Message("memory.deepspeed_keys", keys=", ".join(keys)))
    if (vocabulary := vocabulary_size(config)) is None:
        return Unknown(why=Message("memory.vocabulary"))
    packed = has_local_conversations(config.data)
    return ModelFacts(vocabulary=vocabulary, packed=packed, settings=model_settings(config))


def estimate_from(config: RunConfig, facts: ModelFacts) -> Estimate:
    """`estimate_memory` without I/O."""
    network = Network(config, facts.vocabulary, packed=facts.packed, settings=facts.settings)
    blocks = network.blocks()
    zero = Zero(config, blocks, network.width)
    state = int(zero.state().device)
    moments = [(0.0, zero.step()), *_backward_pass(blocks, zero, network)]
    activations, buffers = max(moments, key=sum)
    device = Peak(state=state, activations=int(activations), buffers=int(buffers))
    first, other = (
        _host(config, blocks, zero, device, network.width, leads=leads) for leads in (True, False)
    )
    others = config.job.ranks_per_node - 1
    node = max(its + others * theirs for its, theirs in zip(first, other, strict=True))
    return Estimate(device=device, host=int(max(first)), node=int(node))


def _backward_pass(blocks: Sequence[Block], zero: Zero, network: Network) -> Iterator[tuple[float, float]]:
    """Bytes of activations and of buffers at each moment of the backward pass that may be the fullest."""
    held, width = _activations(blocks, network.layer_input), network.width
    gathered, buffers = zero.gathered(), zero.buffers()
    yield held[-1], buffers + gathered[-1] + zero.prefetching()  # the end of the forward pass
    pending = borrowed = 0  # elements of gradients that wait: for their reduction, for the weight's owner
    for at, block in reversed(list(enumerate(blocks))):
        borrowed = max(borrowed, block.borrowed)
        base = buffers + gathered[at] + width * borrowed
        yield held[at] + block.working, base + zero.unbucketed(pending)
        for size in reversed(block.weights):
            full = pending + size > zero.bucket
            gradients = zero.unbucketed(pending) + width * size + (zero.reduction(pending) if full else 0)
            yield held[at] - block.saved / 2, base + gradients  # midway through the block
            pending = size if full else pending + size
    yield 0, buffers + zero.unbucketed(pending) + zero.reduction(pending)


def _activations(blocks: Sequence[Block], layer_input: int) -> list[float]:
    """For each block, the saved bytes that are alive when the backward pass reaches it."""
    found: list[float] = []
    kept = recomputed = 0.0
    layer = None
    for block in blocks:
        if block.layer != layer:
            layer, recomputed = block.layer, 0
            kept += layer_input if block.recomputed else 0
        if block.recomputed:
            recomputed += block.saved
        else:
            kept += block.saved
        found.append(kept + recomputed)
    return found


def _host(
    config: RunConfig, blocks: Sequence[Block], zero: Zero, device: Peak, width: int, *, leads: bool
) -> list[float]:
    """One rank's bytes while it builds the model, loads a checkpoint, and trains. Rank 0 saves the whole weights."""
    state = zero.state()
    weights = width * zero.parameters if zero.stage < 3 else 0
    if zero.stage < 3:  # every rank builds all of it, in float32
        building = FP32 * sum(sum(block.weights) * block.shared_by for block in blocks)
    else:
        building = (FP32 + width) * max(sum(block.weights) * block.shared_by for block in blocks)
    snapshot = 0.0
    if config.checkpoint.background:
        snapshot = (state.checkpointed if zero.stage or leads else 0) + (weights if leads else 0)
    on_cpu = not config.job.gpus_per_node
    loading = state.host + state.checkpointed + weights + on_cpu * device.state
    training = state.host + snapshot + on_cpu * device.total
    return [_PROCESS + phase for phase in (building, loading, training)]
