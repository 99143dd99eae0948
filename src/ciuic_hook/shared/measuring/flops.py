"""What a token costs a transformers model, and what its GPU can do: the two inputs of MFU."""

from __future__ import annotations

import sys
from typing import Any

# Dense 16-bit TFLOP/s from the data sheets. The first entry whose words are all in the device's name counts.
_PEAKS = {
    "H100 PCIe": 756,
    "H800 PCIe": 756,
    "H100 NVL": 835,
    "H200 NVL": 835,
    "H100": 989,
    "H800": 989,
    "H200": 989,
    "H20": 148,
    "B200": 2250,
    "A100": 312,
    "A800": 312,
    "L40S": 362,
    "L20": 119.5,
    "RTX 4090": 165,
}
_EXPERTS = ("n_routed_experts", "num_local_experts", "num_experts")


def flop_facts(model: Any, device: Any) -> dict[str, float]:
    """`flops` per token and the device's `peak` per second; empty unless both are known.

    A weight that a token uses costs it 6 operations, or 4 if it is frozen. Embedding lookups, attention scores and
    recomputation are not counted. A rank that holds only a part of the model cannot tell.
    """
    words = set(sys.modules["torch"].cuda.get_device_name(device).replace("-", " ").split())
    peak = next((value for name, value in _PEAKS.items() if words.issuperset(name.split())), 0)
    modules = dict(model.named_modules())
    whole = next((item for item in modules.values() if hasattr(type(item), "get_input_embeddings")), None)
    flattened = any(type(item).__name__ == "FullyShardedDataParallel" for item in modules.values())
    if not peak or whole is None or flattened or getattr(whole, "tp_size", None) not in (None, 1):
        return {}
    experts = max(getattr(whole.config, name, 0) or 0 for name in _EXPERTS)
    active = getattr(whole.config, "num_experts_per_tok", 0) / experts if experts else 1
    flops = sum(
        getattr(weight, "ds_numel", weight.numel())
        * (6 if weight.requires_grad else 4)
        * (active if "experts" in name.split(".") else 1)
        for name, module in modules.items()
        if not isinstance(module, sys.modules["torch"].nn.Embedding)
        for weight in module.parameters(recurse=False)
    )
    return {"flops": flops, "peak": peak * 1e12}
