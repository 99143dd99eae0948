"""The parameters that a training changes, and those of them that a checkpoint lacks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ciuic_hook.shared.snapshots.arena import Tensor

SUPPLEMENT = "ciuic-weights.pt"  # the file or key for what the framework's checkpoint lacks


class TrainedWeights:
    """The unsharded parameters that a training changes, by name in the model or else position in an optimizer."""

    def __init__(self, model: Any, optimizers: Callable[[], Iterable[Any]]) -> None:
        self._model, self._optimizers = model, optimizers
        self._optimized: list[int] | None = None
        self._all: dict[str, Tensor] = {}
        self._trained: set[str] = set()  # a parameter may be frozen after it has changed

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

    def _updated(self) -> set[int]:
        return {id(item) for owner in self._optimizers() for item in getattr(owner, "state", ())}


def _is_whole(item: Any) -> bool:
    """Whether it is a tensor with all of its values in this process."""
    torch = sys.modules["torch"]
    if type(item) not in {torch.Tensor, torch.nn.Parameter} or item.layout != torch.strided:
        return False
    return not (item.is_meta or hasattr(item, "ds_tensor"))
