"""A fingerprint of tensors: evenly spaced values of each, so its cost does not depend on their size."""

from __future__ import annotations

import ctypes
import sys
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

from ciuic_hook.shared.snapshots.arena import Tensor

Sample = tuple[int, bytes]  # the distance between the values, and the values as 32-bit floats
Samples = dict[str, Sample]
_VALUES = 64
_RUN, _DISTINCT = 256, 0.75  # among so many neighbors, a quantized tensor has at most this share of values
_QUANTIZATION_ERROR = 0.15  # of the largest value, with 4 bits


def local(tensor: Any) -> Tensor | None:
    """The values that this rank holds; None if they cannot be read. Rank 0's shard is the start of the whole."""
    torch = sys.modules["torch"]
    if attributes := tensor.__dict__:
        if (part := attributes.get("ds_tensor")) is not None:  # ZeRO 3 leaves its padding uninitialized
            start = part.numel() * torch.distributed.get_rank(attributes.get("ds_process_group"))
            return part[: max(0, tensor.ds_numel - start)] if part.dim() else None
        if not attributes.keys().isdisjoint(("_is_flat_param", "_fsdp_flattened")):
            tensor = tensor.data
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        return local(tensor._local_tensor) if hasattr(tensor, "_local_tensor") else None  # noqa: SLF001
    dense = tensor.layout is torch.strided and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)
    return tensor if dense and (tensor.untyped_storage().size() or not tensor.numel()) else None


def local_bytes(tensors: Iterable[Any]) -> int:
    return sum(part.nbytes for part in map(local, tensors) if part is not None)


def addresses(tensors: Iterable[Any]) -> set[int]:
    return {part.data_ptr() for part in map(local, tensors) if part is not None}


def sample(tensors: Mapping[str, Any], like: Samples | None = None) -> Samples:
    """`like`: take the same positions. Waits for each device once per type of tensor."""
    torch = sys.modules["torch"]
    groups: dict[object, list[tuple[str, int, Tensor]]] = {}
    with torch.no_grad():
        for name, whole in tensors.items():
            if (tensor := local(whole)) is None or not (size := tensor.numel()) or not tensor.data_ptr():
                continue
            stride = like[name][0] if like and name in like else size // _VALUES | 1  # odd: many columns
            if tensor.is_contiguous():
                part = tensor.as_strided((-(-size // stride),), (stride,))
            elif tensor.element_size() == 1:  # `take` does not support 8-bit floats
                part = tensor.flatten()[::stride].clone()
            else:
                part = tensor.take(torch.arange(0, size, stride, device=tensor.device))
            groups.setdefault((part.device, part.dtype), []).append((name, stride, part))
        found = {}
        for group in groups.values():
            values = torch.cat([part for _, _, part in group]).real
            data, end = bytearray(4 * len(values)), 0
            torch.frombuffer(data, dtype=torch.float32).copy_(values)
            for name, stride, part in group:
                start, end = end, end + 4 * part.numel()
                found[name] = (stride, bytes(data[start:end]))
    return found


def checksums(tensors: Mapping[Any, Any], *, exact: bool = False) -> dict[Any, int]:
    """Of all their values. Unless `exact`, a GPU only adds them up, and is waited for once."""
    torch, found, sums = sys.modules["torch"], {}, dict[Any, Tensor]()
    for name, whole in tensors.items():
        if (part := local(whole)) is not None and part.numel():
            if exact or part.device.type == "cpu":
                part = (part if part.is_contiguous() else part.detach().contiguous()).cpu()
                found[name] = zlib.crc32((ctypes.c_char * part.nbytes).from_address(part.data_ptr()))
            else:
                part = part.detach().contiguous().reshape(-1)
                words = part.view((torch.int8, torch.int16, torch.int32)[min(2, part.element_size() // 2)])
                sums[name] = words.sum(dtype=words.dtype).long().to(next(iter(sums.values()), words).device)
    return found | dict(zip(sums, torch.stack([*sums.values()]).tolist() if sums else ()))


def same(saved: Sample, now: Sample, *, cast: bool = True) -> bool:
    """Whether they are equal where both have values, if need be after a cast of the saved ones."""
    if saved == now:
        return True
    before, after = _values(saved, now)
    forms = (before, before.bfloat16(), before.half()) if cast else (before,)
    return any(item.float().nan_to_num().equal(after) for item in forms)


def differing(saved: Samples, tensors: Mapping[str, Any]) -> list[str]:
    """The tensors with other values than were saved. A cast or a quantization is no difference."""
    now = sample({name: tensors[name] for name in saved if name in tensors}, saved)
    names = [name for name in now if not same(saved[name], now[name], cast=tensors[name].is_floating_point())]
    close = [name for name in names if _is_close(*_values(saved[name], now[name]))]
    coarse = [found for name in close if (found := _is_coarse(tensors[name])) is not None]
    return sorted(set(names).difference(close if 2 * sum(coarse) > len(coarse) else ()), key=str)


def _values(*samples: Sample) -> list[Tensor]:
    torch, size = sys.modules["torch"], min(len(data) for _, data in samples)
    return [torch.frombuffer(bytearray(data[:size]), dtype=torch.float32).nan_to_num() for _, data in samples]


def _is_close(before: Tensor, after: Tensor) -> bool:
    return bool((before - after).abs().max() <= _QUANTIZATION_ERROR * before.abs().max())


def _is_coarse(whole: Any) -> bool | None:
    """Whether a matrix has as few distinct values as rounding leaves. An earlier step's weights are close too."""
    tensor = local(whole)
    if tensor is None or tensor.dim() < 2 or tensor.numel() < _VALUES or not tensor.is_floating_point():
        return None
    row = tensor.detach()[0].float().abs().unique()
    levels = row * 127 / row.max()
    if len(row) >= 24 and (levels - levels.round()).abs().mean() < 0.13:  # int8 by rows; else about 0.25
        return True
    run = tensor.detach().flatten()[:_RUN].float()
    run = run[run != 0]
    precise = not any(item.float().equal(run) for item in (run.bfloat16(), run.half()))
    return 1 < len(run.unique()) < len(run) * (0.98 if precise else _DISTINCT)
