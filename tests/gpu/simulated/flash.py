"""The variable-length flash kernel, below torch's own `varlen_attn` and its autograd formula.

It refuses what `mha_varlen_fwd` and `mha_varlen_bwd` in torch's flash_api.cpp refuse. Boundaries that do not cover the
tokens or exceed the stated maximum are errors too; the real kernel would leave parts of its result uninitialized.
"""

import functools
from itertools import pairwise

import torch


def _check(query, key, value, bounds, key_bounds, longest, longest_key):
    heads, size = (query, key, value), query.shape[-1]
    rules = {
        "compute capability 8.0": not query.is_cuda or torch.cuda.get_device_capability() >= (8, 0),
        "fp16 or bf16": query.dtype in {torch.float16, torch.bfloat16},
        "one data type": query.dtype == key.dtype == value.dtype,
        "int32 boundaries": bounds.dtype == key_bounds.dtype == torch.int32,
        "contiguous boundaries": bounds.is_contiguous() and key_bounds.is_contiguous(),
        "(tokens, heads, size)": all(each.dim() == 3 for each in heads),
        "a contiguous last dimension": all(each.stride(-1) == 1 for each in heads),
        "one head size": key.shape == value.shape and key.shape[-1] == size,
        "a head size up to 256 that 8 divides": size <= 256 and size % 8 == 0,
        "key heads that divide the query heads": query.shape[1] % key.shape[1] == 0,
    }
    ends = _values(bounds)
    rules["boundaries that cover the tokens"] = len(ends) > 1 and (ends[0], ends[-1]) == (0, len(query))
    rules["lengths within the maximum"] = all(
        0 <= end - start <= min(longest, longest_key) for start, end in pairwise(ends)
    )
    for rule, holds in rules.items():
        if not holds:
            raise RuntimeError(f"FlashAttention needs {rule}")
    assert ends == _values(key_bounds), "only self-attention is simulated"
    return [slice(*pair) for pair in pairwise(ends)]


def _values(tensor):
    """As the kernel reads them: no host sync."""
    return torch._C.TensorBase.tolist(tensor)


def _by_head(tensors, heads):
    return [each.float().repeat_interleave(heads // each.shape[1], 1).transpose(0, 1) for each in tensors]


def _scores(query, key, causal, *, scale=None, window_size_left=-1, window_size_right=-1):
    scale = query.shape[-1] ** -0.5 if scale is None else scale
    allowed = torch.ones(query.shape[1], key.shape[1], dtype=torch.bool)
    if causal or window_size_right >= 0:
        allowed = allowed.tril(0 if causal else window_size_right)
    if window_size_left >= 0:
        allowed = allowed.triu(-window_size_left)
    return (query @ key.mT * scale).masked_fill(~allowed, -torch.inf), scale


def _forward(query, key, value, *rest, **options):
    *layout, _dropout, causal, _debug = rest
    output, normalizer = torch.empty_like(query), torch.empty(query.shape[1], len(query), device=query.device)
    for rows in _check(query, key, value, *layout):
        q, k, v = _by_head((query[rows], key[rows], value[rows]), query.shape[1])
        scores, _ = _scores(q, k, causal, **options)
        output[rows], normalizer[:, rows] = (scores.softmax(-1) @ v).transpose(0, 1), scores.logsumexp(-1)
    return output, normalizer, torch.empty(0), torch.empty(0), torch.empty(0)


def _backward(gradient, query, key, value, *rest, **options):
    _output, normalizer, *layout, _dropout, causal, _seed, _offset = rest
    results = tuple(map(torch.empty_like, (query, key, value)))
    for rows in _check(query, key, value, *layout):
        q, k, v, g = _by_head((query[rows], key[rows], value[rows], gradient[rows]), query.shape[1])
        scores, scale = _scores(q, k, causal, **options)
        weights, of_weights = (scores - normalizer[:, rows, None]).exp(), g @ v.mT
        of_scores = scale * weights * (of_weights - (weights * of_weights).sum(-1, keepdim=True))
        for result, part in zip(results, (of_scores @ k, of_scores.mT @ q, weights.mT @ g), strict=True):
            result[rows] = part.unflatten(0, (result.shape[1], -1)).sum(1).transpose(0, 1)
    return results


@functools.cache  # the kernels last as long as the library object
def install():
    library = torch.library.Library("aten", "IMPL")
    library.impl("_flash_attention_forward", _forward, "CPU")
    library.impl("_flash_attention_backward", _backward, "CPU")
    return library
