"""The DeepSpeed engine: its configuration (pure), and building it.

Every default of DeepSpeed that has moved between versions is written out here.
"""

import logging
import math
from typing import Any

import deepspeed
import torch
from deepspeed.runtime.config import DeepSpeedConfigError

from ciuic.config import RunConfig
from ciuic.config.deepspeed_json.keys import OWNED
from ciuic.config.job_sizes.split import passes
from ciuic.trainer import ops
from ciuic.trainer.modeling.build import check_router_bias
from ciuic.trainer.modeling.zero3_release import free_released_weights
from ciuic.trainer.optim import used_parameters
from ciuic.trainer.optim.grad_clip import (
    UpdateMonitor,
    guard_plain_step,
    guard_zero_step,
    limit_embedding,
    overflow_huge_norms,
)
from ciuic.trainer.optim.muon import Muon, Part
from ciuic.trainer.optim.param_groups import Layout, for_optimizer, groups_of
from ciuic.trainer.optim.reduction import communication_dtype, safe_overlap
from ciuic.trainer.reshape.expert_parallel import is_expert_stack
from ciuic.trainer.reshape.partitions import clear_padding, keepers, places
from ciuic.trainer.reshape.reshard import shapes_of
from ciuic.trainer.runtime.errors import ConfigError

log = logging.getLogger(__name__)

# Of the loss under fp16: 0 lets DeepSpeed find it, starting at 2**16.
_SCALING = {
    "loss_scale": 0,
    "initial_scale_power": 16,
    "loss_scale_window": 1000,
    "hysteresis": 2,
    "min_loss_scale": 1,
}

# DeepSpeed's guards against optimizers from outside. Ours all are, even those that its JSON selects.
_ANY_OPTIMIZER = {"zero_allow_untested_optimizer": True, "zero_force_ds_cpu_optimizer": False}


def deepspeed_config(config: RunConfig, *, ranks: int) -> dict[str, Any]:
    """DeepSpeed's JSON for this run: ours, overlaid by the user's own keys.

    Raises:
        ConfigError: the user's keys contradict a section, or the combination is one that trains wrongly.
    """
    try:
        accumulation, theirs = _accumulation(config, ranks), config.deepspeed.settings()
    except ValueError as error:
        raise ConfigError(str(error)) from error
    dtype = config.precision.dtype
    ours: dict[str, Any] = {
        "train_batch_size": config.batch.micro_batch_size * accumulation * ranks,
        "train_micro_batch_size_per_gpu": config.batch.micro_batch_size,
        "gradient_accumulation_steps": accumulation,
        "gradient_clipping": config.optimizer.gradient_clipping,
        # backward() only accumulates and step() is the boundary: the trainer divides by the window's tokens.
        "managed_gradient_accumulation": False,
        "data_types": {"grad_accum_dtype": "fp32"},  # over micro-batches; over ranks: communication_dtype
        "bf16": {"enabled": dtype in {"bf16", "fp8"}, "check_grad_overflow": True},
        "fp16": {"enabled": dtype == "fp16", **_SCALING},
        "steps_per_print": 1 << 62,  # our own metrics tell the progress
        "timers": {"throughput": {"enabled": False}},  # it waits for the device in every micro-batch
        "zero_optimization": {
            "stage": config.deepspeed.zero_stage,
            # Gradients travel while the backward pass goes on. DeepSpeed can do so with these stages alone.
            "overlap_comm": config.deepspeed.zero_stage >= 2 and ranks > 1,
            "contiguous_gradients": True,
            "reduce_scatter": True,
            "allgather_partitions": True,
            "reduce_bucket_size": config.deepspeed.reduce_bucket_size,
            "allgather_bucket_size": config.deepspeed.reduce_bucket_size,
        },
    }
    if config.deepspeed.expert_parallel > 1:
        ours["expert_parallel"] = {
            "enabled": True,
            "autoep_size": config.deepspeed.expert_parallel,
            "preset_model": config.model.family,
        }
    if config.deepspeed.offload_optimizer:
        ours["zero_optimization"]["offload_optimizer"] = {"device": "cpu"}
    if config.deepspeed.offload_param:
        ours["zero_optimization"]["offload_param"] = {"device": "cpu"}
    merged: dict[str, Any] = _overlay(ours, theirs) | _ANY_OPTIMIZER
    for key, where in OWNED.items():
        if merged[key] != ours[key]:
            raise ConfigError(f"[deepspeed] {key} is {merged[key]}, but {where} makes it {ours[key]}")
    if merged["zero_optimization"]["stage"] == 0 and dtype != "fp32":
        raise ConfigError(f"[deepspeed] zero_stage: 0 with {dtype} loses optimizer state in DeepSpeed; use 1")
    return communication_dtype(merged) | merged


def _accumulation(config: RunConfig, ranks: int) -> int:
    """On fewer nodes the shares may be uneven. DeepSpeed then gets nominal sizes: the trainer cuts the batches."""
    batch = config.batch
    if config.job.is_reduced(ranks):
        return passes(batch.global_batch_size, ranks, batch.micro_batch_size)
    return batch.accumulation_steps(ranks)


def _overlay(ours: dict[str, Any], theirs: dict[str, Any]) -> dict[str, Any]:
    """`theirs` over `ours`, table by table."""
    merged = dict(ours)
    for key, value in theirs.items():
        inner = merged.get(key)
        merged[key] = _overlay(inner, value) if isinstance(inner, dict) and isinstance(value, dict) else value
    return merged


def build_engine(
    config: RunConfig,
    settings: dict[str, Any],
    model: torch.nn.Module,
    layout: Layout,
    watch: UpdateMonitor,
) -> Any:
    """The engine around this model with its optimizer, ready to step or to load a checkpoint.

    Raises:
        ConfigError: DeepSpeed has made of the model what cannot be trained.
    """
    wanted = config.optimizer
    offloaded = settings["zero_optimization"].get("offload_optimizer", {}).get("device") == "cpu"
    optimizer_class, extra = ops.optimizer_for(wanted, offloaded=offloaded)
    plain = settings["zero_optimization"]["stage"] == 0
    if plain:
        settings = settings | {"gradient_clipping": 0.0}
    settings = _with_safe_overlap(settings, model, config.deepspeed.expert_parallel)

    def made(_parameters: Any) -> torch.optim.Optimizer:
        """Called when DeepSpeed has put other modules in the place of some."""
        groups = groups_of(model, config.model.layers, layout)
        optimizer: torch.optim.Optimizer = optimizer_class(
            for_optimizer(model, groups, weight_decay=wanted.weight_decay),
            lr=wanted.lr,
            betas=(wanted.beta1, wanted.beta2),
            eps=wanted.eps,
            **extra,
        )
        if plain:
            watch.clipping = wanted.gradient_clipping
            guard_plain_step(optimizer, watch)
        return optimizer

    try:
        engine, *_ = deepspeed.initialize(model=model, optimizer=made, config=settings)
    except (AssertionError, ValueError, DeepSpeedConfigError) as error:  # on all ranks alike
        raise ConfigError(f"[deepspeed] these settings do not go together for DeepSpeed: {error}") from error
    optimizer = engine.basic_optimizer
    used_parameters.install()
    clear_padding(engine)
    if isinstance(optimizer, Muon):
        optimizer.meet(
            keepers(engine, groups_of(engine.module, config.model.layers, layout)),
            shapes_of(engine.module),
            {p.name: Part(start=p.start, count=p.count, offset=p.offset) for p in places(engine)},
            engine.device,
        )
    overflow_huge_norms(engine.optimizer)
    if config.numerics.spike_factor and not plain:
        guard_zero_step(engine.optimizer, watch)
    if config.numerics.embedding_clipping:
        limit_embedding(engine, optimizer, config.numerics.embedding_clipping, divided=not plain)
    if settings["zero_optimization"]["stage"] == 3:
        free_released_weights(engine.module)
    check_router_bias(engine.module)
    check_buffers(engine.module, engine.device)
    return engine


def _with_safe_overlap(
    settings: dict[str, Any], model: torch.nn.Module, expert_parallel: int
) -> dict[str, Any]:
    """The JSON with a bucket and an overlap that are safe for this model's parameters. Checkpoints depend on neither."""
    zero = settings["zero_optimization"]
    sizes = [
        math.prod(shape) // (expert_parallel if is_expert_stack(name) else 1)
        for name, shape in shapes_of(model).items()
    ]
    changes = safe_overlap(zero, sizes, ranks=torch.distributed.get_world_size())
    if zero["stage"] >= 2:
        for key, value in changes.items():
            log.info(
                "zero_optimization.%s is %s instead of %s: gradients outside the bucket are not safe with overlap",
                key,
                value,
                zero[key],
            )
    return _overlay(settings, {"zero_optimization": changes})


def check_buffers(model: torch.nn.Module, device: torch.device) -> None:
    """A buffer on another device would fail the first forward pass, or be copied in every one.

    Raises:
        ConfigError: some are not on `device`.
    """
    wrong = [f"{name} ({b.device})" for name, b in model.named_buffers() if b.device != device]
    if wrong:
        raise ConfigError(
            f"{len(wrong)} buffers of the model are not on {device}: {', '.join(wrong[:6])}; "
            "use the versions of DeepSpeed and transformers in constraints.txt"
        )


def restore_clipping(engine: Any, limit: float) -> None:
    """Undo what loading does: ZeRO-1 and 2 take the clipping limit from the checkpoint instead of the config."""
    if hasattr(engine.optimizer, "clip_grad"):
        engine.optimizer.clip_grad = limit


def gradient_norm(engine: Any) -> float:
    """Global norm of the last step's gradient before clipping. DeepSpeed's type for it differs by stage."""
    norm = engine.get_global_grad_norm()
    return math.inf if norm is None else float(norm)


def loss_scale(engine: Any) -> float:
    """By what the loss of the coming step is multiplied; 1 without scaling."""
    return float(getattr(engine.optimizer, "loss_scale", 1.0))


def lower_scale(engine: Any) -> None:
    """Halve a loss scale that the configuration fixed. One that DeepSpeed looks for has been lowered by it already."""
    scaler = getattr(engine.optimizer, "loss_scaler", None)
    if scaler is not None and not scaler.dynamic:
        scaler.cur_scale = max(1.0, scaler.cur_scale / 2)
