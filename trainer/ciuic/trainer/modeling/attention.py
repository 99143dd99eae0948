"""Which kernel computes the attention, for heads whose queries and values differ in size (DeepSeek: 192 and 128).

Torch falls back in silence: its flash kernel refuses such heads, and without cuDNN's the slow ones are left. So the
fast ones are asked for first, and what runs is found out at the start, and said.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import masking_utils

from ciuic_hook.shared.snapshots.capture import replaced

# Fastest first on devices of the Hopper kind; MATH keeps a matrix of length by length for each head.
_PREFERRED = (
    SDPBackend.CUDNN_ATTENTION,
    SDPBackend.FLASH_ATTENTION,
    SDPBackend.EFFICIENT_ATTENTION,
    SDPBackend.MATH,
)
_LENGTH = 128  # of the trial; the kernels decide by head sizes, type and device


def preferred_kernels(device: torch.device) -> AbstractContextManager[Any]:
    """Around a training: the fast kernels first. On a CPU torch's own choice stands."""
    return sdpa_kernel(list(_PREFERRED), set_priority=True) if device.type == "cuda" else nullcontext()


def separate_records() -> AbstractContextManager[Any]:
    """Around a forward pass: attention does not cross a place where the position ids restart at 0.

    transformers builds the mask, unless the model uses the kernel in `varlen`. Its own search for the boundaries is
    replaced because it waits for the device.
    """
    return replaced(masking_utils, find_packed_sequence_indices=lambda positions: (positions == 0).cumsum(-1))


def kernel_for(shape: Any, device: torch.device, dtype: torch.dtype, *, packed: bool = False) -> SDPBackend:
    """The kernel that computes this network's attention on this device, forward and backward.

    `shape`: transformers' configuration. Not a matter of time: the same device gives the same answer at each start.
    """
    mask = _mask(device) if packed or hasattr(shape, "index_topk") else None
    if device.type != "cuda":
        choice = torch._fused_sdp_choice(*_heads(shape, device, dtype), mask, 0.0, mask is None)  # noqa: SLF001
        return SDPBackend(choice)
    return next(
        (kernel for kernel in _PREFERRED if _computes(kernel, shape, device, dtype, mask)), SDPBackend.MATH
    )


def head_sizes(shape: Any) -> tuple[int, int]:
    """The sizes of a head's query and of its value."""
    if hasattr(shape, "qk_nope_head_dim"):
        return shape.qk_nope_head_dim + shape.qk_rope_head_dim, shape.v_head_dim
    size = getattr(shape, "head_dim", None) or shape.hidden_size // shape.num_attention_heads
    return size, size


def _heads(shape: Any, device: torch.device, dtype: torch.dtype) -> list[torch.Tensor]:
    query, value = head_sizes(shape)
    return [
        torch.zeros(1, 2, _LENGTH, size, device=device, dtype=dtype, requires_grad=True)
        for size in (query, query, value)
    ]


def _mask(device: torch.device) -> torch.Tensor:
    """An explicit mask, as sparse attention and packed samples have."""
    return torch.ones(_LENGTH, _LENGTH, dtype=torch.bool, device=device).tril()[None, None]


def _computes(
    kernel: SDPBackend, shape: Any, device: torch.device, dtype: torch.dtype, mask: torch.Tensor | None
) -> bool:
    try:
        with sdpa_kernel([kernel]):
            found = torch.nn.functional.scaled_dot_product_attention(
                *_heads(shape, device, dtype), attn_mask=mask, is_causal=mask is None
            )
            found.sum().backward()
    except RuntimeError:  # "No available kernel"
        return False
    return True
