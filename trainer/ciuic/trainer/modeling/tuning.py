"""What decides about speed and memory: set up before the engine, checked after it, and said in the log."""

import logging
import warnings
from typing import Any

import torch
from torch.nn.attention import SDPBackend
from transformers import masking_utils

from ciuic.config import RunConfig
from ciuic.config.models.fp8_share import fp8_summary
from ciuic.config.sections.memory import Memory
from ciuic.trainer.modeling.attention import head_sizes, kernel_for
from ciuic.trainer.modeling.build import EXPERTS
from ciuic.trainer.modeling.compilation import CompiledLayers
from ciuic.trainer.modeling.head import ChunkedHead
from ciuic.trainer.modeling.varlen import VARLEN
from ciuic.trainer.runtime.errors import ConfigError

log = logging.getLogger(__name__)

_DTYPES = {
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
    "fp8": torch.bfloat16,  # only the linear layers are in 8 bits
}


def compiled(model: Any, *, wanted: bool) -> Any:
    """The network with its decoder layers compiled at their first pass, if wanted: names and parameters stay.

    Each for itself: equal layers share what was compiled, and a whole network would take many times as long.
    """
    if wanted:
        CompiledLayers(model.model.layers)
    return model


def thrifty(model: Any, wanted: Memory) -> Any:
    """The network with [memory] applied. Its parameters stay the same objects under the same names."""
    # Samples fill their length, nothing is packed: the library need not look, and wait for the device, in each pass.
    masking_utils.find_packed_sequence_indices = lambda _positions: None
    if wanted.recompute != "none":
        model.activation_checkpointing_enable(every_n_layers=2 if wanted.recompute == "half" else 1)
    if wanted.loss_chunk_tokens:
        # Another class for the same object: what holds its parameter keeps it.
        model.lm_head.__class__ = ChunkedHead
        model.lm_head.portion = wanted.loss_chunk_tokens
    return model


def one_by_one(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether torch computes one expert after the other on this device, and waits for it in each layer to learn their sizes.

    It does so in silence for formats and devices that its grouped product was not written for. Found out by the wait.
    """
    if device.type != "cuda":
        return False
    rows, weights = (torch.zeros(*shape, device=device, dtype=dtype) for shape in ((32, 64), (2, 64, 64)))
    ends = torch.tensor([16, 32], device=device, dtype=torch.int32)
    before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(
        action="ignore"
    ):  # torch says that it does not find every wait; it finds this one
        torch.cuda.set_sync_debug_mode("error")
    try:
        torch.nn.functional.grouped_mm(rows, weights, offs=ends)
    except RuntimeError:
        return True
    finally:
        torch.cuda.set_sync_debug_mode(before)
    return False


def _cpu_has_bf16() -> bool:
    return bool(torch.backends.mkldnn.is_available() and torch.ops.mkldnn._is_mkldnn_bf16_supported())  # noqa: SLF001 - no other way to ask


def check_levers(engine: Any, config: RunConfig, *, packed: bool = False) -> None:
    """Say what this run's speed rests on. `packed`: a sequence holds several records.

    Raises:
        ConfigError: the experts would be asked one by one, each with a wait for the device.
    """
    settings = engine.module.config
    if settings.model_type == "deepseek_v4" and "compressed_sparse_attention" in settings.layer_types:
        log.warning(
            "V4's indexers keep the weights that they have: transformers computes their choice without a gradient"
        )
    experts = "none" if config.model.dense else engine.module.get_experts_implementation()[""]
    if not config.model.dense and experts != EXPERTS:
        raise ConfigError(f"[model] this transformers runs the experts as {experts!r}, not as {EXPERTS!r}")
    dtype = _DTYPES[config.precision.dtype]
    if engine.device.type == "cpu" and dtype is torch.bfloat16 and not _cpu_has_bf16():
        log.warning('this CPU has no fast product for bf16: [precision] dtype = "fp32" is many times faster')
    if config.model.dense_layers < config.model.layers and one_by_one(engine.device, dtype):
        experts += " one by one"
        log.warning(
            "torch computes the experts one after the other in %s on this device, several times slower: it has a fast "
            "product for bf16 on Hopper and later",
            config.precision.dtype,
        )
    if config.precision.dtype == "fp8":
        length = config.batch.sequence_length
        log.info("%s", fp8_summary(config.model, settings.vocab_size, length, settings.to_dict()))
    optimizer = getattr(engine.optimizer, "optimizer", engine.optimizer)
    fused = "fused" if optimizer.defaults.get("fused") else "not fused by torch"
    if config.deepspeed.expert_parallel > 1:
        experts = f"{experts} divided over {config.deepspeed.expert_parallel} ranks"
    memory, attention = config.memory, settings._attn_implementation  # noqa: SLF001
    if attention == VARLEN:
        kernel = SDPBackend.FLASH_ATTENTION
    else:  # V4's attention has sinks, which torch's kernels do not know: transformers computes it by itself.
        kernel = kernel_for(settings, engine.device, dtype, packed=packed) if attention != "eager" else None
    if engine.device.type == "cuda" and kernel == SDPBackend.MATH:
        log.warning(
            "no fast attention kernel takes heads of %d and %d here: memory grows with the square of the length",
            *head_sizes(settings),
        )
    log.info(
        "optimizations: experts %s, attention %s (%s), %s (%s), layers %s, recomputed: %s, loss %s, throughput timer of DeepSpeed %s",
        experts,
        attention,
        kernel.name.lower().removesuffix("_attention") if kernel else "no kernel of torch",
        type(optimizer).__name__,
        fused,
        "compiled at first use" if config.model.compile_layers else "not compiled",
        memory.recompute,
        f"in portions of {memory.loss_chunk_tokens} tokens" if memory.loss_chunk_tokens else "at once",
        "on" if engine.tput_timer.config.enabled else "off",
    )
