"""Attention for packed samples with torch's variable-length flash kernel, which needs no mask.

The boundaries reach each layer as a keyword argument, so a recomputed or compiled layer has them too.
"""

import inspect
import logging
from dataclasses import dataclass
from typing import Any

import torch
from torch._dynamo import maybe_mark_dynamic
from torch.nn.attention.varlen import varlen_attn
from transformers import AttentionInterface

from ciuic.trainer.data.packed import Packed
from ciuic.trainer.modeling.attention import _heads
from ciuic.trainer.modeling.sparse_indexer import INDEXED, record_arguments

log = logging.getLogger(__name__)

VARLEN = "varlen"  # no mask function has this name, so transformers builds no mask
# torch 2.11 has no such parameter and passes grouped keys to the kernel unchecked.
_GROUPED = {"enable_gqa": True} if "enable_gqa" in inspect.signature(varlen_attn).parameters else {}


@dataclass(frozen=True, kw_only=True)
class Segments:
    """The records and padding of a flattened micro-batch: cumulative lengths, and the largest length."""

    bounds: torch.Tensor
    longest: int


def use_varlen(model: Any, device: torch.device) -> None:
    """Switch the model to the kernel if that gives the mask's result on this device; else log why not."""
    if device.type != "cuda":
        return
    if reason := _unsupported(model.config, device, model.lm_head.weight.dtype):
        log.info("packed samples use an attention mask: %s", reason)
    else:
        model.config._attn_implementation = VARLEN  # noqa: SLF001


def _unsupported(config: Any, device: torch.device, dtype: torch.dtype) -> str:
    if config._attn_implementation != "sdpa" or not getattr(config, "is_causal", True):  # noqa: SLF001
        return "this model's attention is not dense and causal"
    if config.attention_dropout:
        return "the variable-length kernel has no dropout"
    query, key, value = _heads(config, device, dtype)
    try:  # the kernel checks the GPU, the data type and the head size
        _attention(None, query, key, value, None, scaling=1.0)[0].sum().backward()
    except torch.OutOfMemoryError:
        raise
    except RuntimeError as error:
        return str(error).partition("\n")[0]
    return ""


def segment_arguments(model: Any, batch: Packed, *, ahead: bool) -> dict[str, Any]:
    """The keyword arguments that separate this batch's records; none for a model that uses a mask."""
    if model.config._attn_implementation == INDEXED:  # noqa: SLF001
        return record_arguments(batch.positions)
    if model.config._attn_implementation != VARLEN:  # noqa: SLF001
        return {}
    tensors = {"segments": batch.bounds} | ({"ahead_segments": batch.ahead_bounds} if ahead else {})
    for bounds in tensors.values():
        maybe_mark_dynamic(bounds, 0)  # one graph for any number of records
    return {name: Segments(bounds=bounds, longest=batch.longest) for name, bounds in tensors.items()}


def _attention(
    _module: Any,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    _mask: None,
    *,
    scaling: float,
    sliding_window: int | None = None,
    segments: Segments | None = None,
    **_others: Any,
) -> tuple[torch.Tensor, None]:
    """(samples, heads, length, size) to (samples, length, heads, size). By default each sample is one record."""
    samples, _, length, value_size = value.shape
    if segments is None:
        bounds = torch.arange(samples + 1, dtype=torch.int32, device=query.device) * length
        segments = Segments(bounds=bounds, longest=length)
    # Any upper bound is correct, and each new value would need a graph of its own.
    longest = length if torch.compiler.is_compiling() else segments.longest
    size = max(query.shape[-1], value_size)
    output = varlen_attn(
        *(_flattened(heads, size) for heads in (query, key, value)),
        segments.bounds,
        segments.bounds,
        longest,
        longest,
        scale=scaling,
        window_size=(sliding_window - 1 if sliding_window else -1, 0),  # transformers counts the token itself
        **_GROUPED,
    )
    return output[..., :value_size].unflatten(0, (samples, length)), None


def _flattened(heads: torch.Tensor, size: int) -> torch.Tensor:
    """(tokens, heads, size). The kernel takes one head size, so MLA's smaller heads are padded with zeros."""
    heads = heads.transpose(1, 2)
    if heads.shape[-1] < size:
        heads = torch.nn.functional.pad(heads, (0, size - heads.shape[-1]))
    return heads.contiguous().flatten(0, 1)


AttentionInterface.register(VARLEN, _attention)
