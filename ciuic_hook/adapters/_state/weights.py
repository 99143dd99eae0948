"""The parameters that a training changes: those that a checkpoint lacks, and whether a load has restored the rest."""

from __future__ import annotations

import re
import sys
import zlib
from array import array
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from ciuic_hook._runtime.snapshots.arena import Tensor

Checksums = dict[str, list[int]]  # by parameter: of a sample as it is, and rounded to each 16-bit type
SUPPLEMENT = "ciuic-weights.pt"  # the file or key for what the framework's checkpoint lacks
_SAMPLE = 128


class TrainedWeights:
    """A parameter has its name in the model, or else its position in an optimizer. Sharded ones are left out."""

    def __init__(self, model: Any, optimizers: Callable[[], Iterable[Any]]) -> None:
        self._model, self._optimizers = model, optimizers
        self._optimized: list[int] | None = None
        self._all: dict[str, Tensor] = {}
        self._trained: set[str] = set()  # a parameter may be frozen after it has changed
        self._sampled: tuple[object, list[str]] = (None, [])

    def parameters(self) -> dict[str, Tensor]:
        optimized = [
            item for owner in self._optimizers() for group in owner.param_groups for item in group["params"]
        ]
        if (ids := [id(item) for item in optimized]) != self._optimized:
            named = dict(self._model.named_parameters())
            known = set(map(id, named.values()))
            named.update(
                {f"optimizer[{at}]": item for at, item in enumerate(optimized) if id(item) not in known}
            )
            self._optimized, self._all = ids, {name: item for name, item in named.items() if _is_whole(item)}
        return self._all

    def trained(self) -> dict[str, Tensor]:
        parameters, updated = self.parameters(), self._updated()
        self._trained.update(
            name for name, item in parameters.items() if item.requires_grad or id(item) in updated
        )
        return {name: item for name, item in parameters.items() if name in self._trained}

    def missing_from(self, saved: Iterable[Any]) -> dict[str, Tensor]:
        """The trained parameters that share their memory with none of these."""
        held = {(item.data_ptr(), item.numel()) for item in saved if _is_whole(item)}
        return {
            name: item for name, item in self.trained().items() if (item.data_ptr(), item.numel()) not in held
        }

    def outside_model(self) -> dict[str, Tensor]:
        return {name: item for name, item in self.trained().items() if name.startswith("optimizer[")}

    def restore(self, supplement: Mapping[str, Tensor]) -> None:
        """It may hold buffers too. What the program no longer has is passed over."""
        live = {**dict(self._model.named_buffers()), **self.parameters()}
        self._trained.update(supplement)
        for name, tensor in supplement.items():
            if name in live and live[name].shape == tensor.shape:
                live[name].detach().copy_(tensor)

    def checksums(self, names: Collection[str] | None = None) -> Checksums:
        """By default of the first and last layer's trained parameters of each kind."""
        torch, parameters = sys.modules["torch"], self.parameters()
        names = [name for name in (self._representatives() if names is None else names) if name in parameters]
        if not names:
            return {}
        parts = [_sample(parameters[name]) for name in names]
        values = torch.cat([part.to(parts[0].device) for part in parts]).cpu()  # one wait for the device
        versions = [array("f", item.tolist()) for item in (values, values.bfloat16(), values.half())]
        found, end = {}, 0
        for name, part in zip(names, parts):
            start, end = end, end + len(part)
            found[name] = [zlib.crc32(version[start:end]) for version in versions]
        return found

    def not_loaded(self, saved: Checksums, before: Checksums) -> list[str]:
        """The parameters that differ from the saved ones and that the load has not changed. A cast is no difference."""
        return [
            name
            for name, (now, *_) in self.checksums(saved).items()
            if now not in saved[name] and now in before.get(name, [now])
        ]

    def _updated(self) -> set[int]:
        return {id(item) for owner in self._optimizers() for item in getattr(owner, "state", ())}

    def _representatives(self) -> list[str]:
        """An unused parameter has no optimizer state, and need not be saved."""
        trained, updated = self.trained(), self._updated() or set(self._optimized or ())
        names = [name for name, item in trained.items() if id(item) in updated] or list(trained)
        if names != self._sampled[0]:
            kinds: dict[str, list[str]] = {}
            for name in names:
                kinds.setdefault(re.sub(r"\d+", "", name), []).append(name)
            self._sampled = (names, [name for kind in kinds.values() for name in {kind[0], kind[-1]}])
        return self._sampled[1]


def _is_whole(item: Any) -> bool:
    """Whether it is a tensor with all of its values in this process."""
    torch = sys.modules["torch"]
    if type(item) not in {torch.Tensor, torch.nn.Parameter} or item.layout != torch.strided:
        return False
    return not (item.is_meta or hasattr(item, "ds_tensor"))


def _sample(parameter: Tensor) -> Tensor:
    flat = parameter.detach().reshape(-1)
    return flat[:: len(flat) // _SAMPLE | 1].real.float()  # an odd stride meets many columns
