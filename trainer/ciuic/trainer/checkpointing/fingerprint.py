"""A fingerprint of an engine's tensors that does not depend on their sharding.

Each parameter of the whole model is sampled at fixed positions, which are part of the stored format. A rank records
those that it holds, by a key for each position. After a load, it looks up those that it holds then.
"""

import math
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
import xxhash

from ciuic.trainer.reshape.expert_parallel import whole_name
from ciuic.trainer.reshape.partitions import Place, inner_optimizer, places
from ciuic.trainer.reshape.reshard import shapes_of
from ciuic.trainer.reshape.stored import Kind
from ciuic_hook.shared.verification.tensors import Samples, differing, local, sample

Table = dict[str, tuple[torch.Tensor, torch.Tensor]]  # keys and values, by `Kind`
_Index = tuple[torch.Tensor, list[tuple[torch.Tensor, torch.Tensor]]]  # keys; tensors with positions in them
_VALUES = 64  # of each parameter
_WEIGHT = Kind.WEIGHT.value


class Fingerprint:
    """One rank's. The positions are computed once, so that a record reads each of the optimizer's tensors once."""

    def __init__(self, engine: Any) -> None:
        self._engine, self._shapes = engine, shapes_of(engine.module)
        self._masters = self._index(places(engine))
        self._saved = [name for name, _ in engine.module.named_buffers() if whole_name(name) in self._shapes]

    def record(self) -> dict[str, Any]:
        held = {_WEIGHT}.union(*inner_optimizer(self._engine).state.values())
        table = {kind.value: self._read(self._masters, kind.value) for kind in Kind if kind.value in held}
        return {"table": table, "buffers": sample(self._buffers())}

    def compare(self, table: Table, buffers: Samples) -> tuple[bool, bool]:
        """Whether the weights, and the optimizer's state, are as recorded. `table`: all ranks', `merged`."""
        equal = {kind: _agrees(*saved, *self._read(self._masters, kind)) for kind, saved in table.items()}
        model = self._read(self._index(places(self._engine, self._parameters())), _WEIGHT)
        weights = equal.pop(_WEIGHT) and _agrees(*table[_WEIGHT], *model)
        return weights and not differing(buffers, self._buffers()), all(equal.values())

    def _buffers(self) -> dict[str, torch.Tensor]:
        return {self._label(whole_name(name)): self._engine.module.get_buffer(name) for name in self._saved}

    def _label(self, name: str) -> str:
        return f"{name} {self._shapes[name]}"

    def _parameters(self) -> Iterator[Place]:
        """What the model computes with: a cast of the master weights, which is loaded separately."""
        for name, whole in self._engine.module.named_parameters():
            if (part := local(whole)) is not None:
                group, flat = getattr(whole, "ds_process_group", None), part.detach().flatten()
                start = 0 if group is None else whole.ds_tensor.numel() * torch.distributed.get_rank(group)
                yield Place(name=name, start=start, weight=flat, keeper=flat, offset=0)

    def _index(self, parts: Iterable[Place]) -> _Index:
        found: dict[torch.Tensor, list[Any]] = {}
        for part in parts:
            key = xxhash.xxh3_64_intdigest(self._label(part.name).encode()) >> 2
            stride = math.prod(self._shapes[part.name]) // _VALUES | 1
            # The first position varies with the name, or the same 64 ranks would hold all samples.
            at = np.arange((key - part.start) % stride, part.count, stride)
            found.setdefault(part.keeper, []).append((at + key + part.start, at + part.offset))
        pairs = {tensor: torch.from_numpy(np.hstack(items)) for tensor, items in found.items()}
        keys = torch.cat([pair[0] for pair in pairs.values()])
        return keys, [(tensor, pair[1].to(tensor.device)) for tensor, pair in pairs.items()]

    def _read(self, index: _Index, kind: str) -> tuple[torch.Tensor, torch.Tensor]:
        """State that the optimizer does not have counts as zero."""
        state, values = inner_optimizer(self._engine).state, []
        for tensor, at in index[1]:
            source = tensor.data if kind == _WEIGHT else state.get(tensor, {}).get(kind)
            values.append(tensor.new_zeros(len(at)) if source is None else source.take(at))
        return index[0], torch.cat(values).cpu().float()


def merged(*tables: Table) -> Table:
    """Sorted by key. Of replicas the first counts, which is the one that DeepSpeed saves."""
    found = {}
    for kind in set[str]().union(*tables):
        keys, values = map(torch.cat, zip(*(table[kind] for table in tables if kind in table), strict=True))
        first = torch.from_numpy(np.unique(keys.numpy(), return_index=True)[1])
        found[kind] = keys[first], values[first]
    return found


def _agrees(saved_keys: torch.Tensor, saved: torch.Tensor, keys: torch.Tensor, now: torch.Tensor) -> bool:
    """A value may have been cast to the model's precision. Keys that were not saved are ignored."""
    at = torch.searchsorted(saved_keys, keys).clamp(max=len(saved) - 1)
    before, equal = saved[at], (saved_keys[at] != keys) | saved[at].isnan()
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        equal |= before.to(dtype).float() == now
    return bool(equal.all())
