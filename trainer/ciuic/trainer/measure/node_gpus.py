"""The GPUs of one node, and the links between them (NVLink or PCIe)."""

import time
from collections.abc import Sequence
from typing import Any

import torch

from ciuic.trainer.measure.group import settle

_BYTES = 64 << 20
_COPIES = 8


def devices_from(first: torch.device) -> list[torch.device]:
    """All visible GPUs, starting at this one, so that ranks on one machine never use the same GPU at the same time."""
    if first.type != "cuda":
        return [first]
    count = torch.cuda.device_count()
    return [torch.device("cuda", ((first.index or 0) + step) % count) for step in range(count)]


def copies(devices: Sequence[torch.device]) -> dict[str, Any] | None:
    """Copy from each GPU to the next: the lowest bandwidth, and whether any data changed. None for a single device."""
    if len(devices) < 2:
        return None
    found = [_copy(one, other) for one, other in zip(devices, [*devices[1:], devices[0]], strict=True)]
    return {
        "bytes_per_s": _BYTES / max(seconds for seconds, _ in found),
        "differs": any(differs for _, differs in found),
    }


def _copy(source: torch.device, target: torch.device) -> tuple[float, bool]:
    sent, expected = (torch.arange(_BYTES // 4, dtype=torch.int32, device=one) for one in (source, target))
    received = torch.zeros_like(expected)
    best, differs = float("inf"), False
    for _ in range(_COPIES):
        settle(source)
        settle(target)
        begun = time.perf_counter()
        received.copy_(sent)
        settle(source)
        settle(target)
        best = min(best, time.perf_counter() - begun)
        differs = differs or not torch.equal(received, expected)
    return best, differs
