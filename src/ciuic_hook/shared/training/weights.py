"""The weights that one optimizer or DeepSpeed engine trains, and whether they are finite."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from typing import Any

from ciuic_hook.shared.measuring.readback import readable

_FINITE, _INFINITE, _NAN = range(3)
_paddings: dict[int, int] = {}  # by the id of a parameter


class Weights:
    """Checks one optimizer's or engine's weights. Holds no reference to that owner, so the program can free it.

    A model may hold infinity as a mask, or NaN in a parameter that it never uses. What the first check finds of that
    kind is tolerated from then on.
    """

    def __init__(self, created_in: int | None) -> None:
        self.created_in = created_in  # the trial that was running then
        self.trial: int | None = None  # known from the first update on
        self.abandoned = False  # not finite, and the program has gone on to another trial
        self.updates = 0
        self.after = 0  # the updates of earlier owners
        self.sharded = False
        self.size: int | None = None  # in elements; None before the first check
        self.ignored = False
        self._tolerated: dict[int, int] = {}

    @staticmethod
    def tensors(owner: Any, *, frozen: bool = True) -> Iterator[tuple[int, Any]]:
        """The id of each parameter, and this rank's part of it."""
        for parameter in _parameters(owner):
            part = getattr(parameter, "ds_tensor", parameter)
            if part is not parameter and part.dim():  # ZeRO 3 leaves its padding uninitialized
                if sys.modules["torch"].distributed.is_initialized():  # not at the exit
                    _paddings[id(parameter)] = parameter.padding_size()
                part = part[: max(0, part.numel() - _paddings.get(id(parameter), part.numel()))]
            if (frozen or parameter.requires_grad) and (tensor := readable(part)) is not None:
                yield id(parameter), tensor

    @classmethod
    def extremes(cls, owner: Any) -> Iterator[tuple[list[int], Any, int]]:
        """For each device and type: the ids, one tensor of minima and maxima in turn, and the bytes read on a GPU.

        Unlike a sum or a norm, these cannot overflow.
        """
        torch = sys.modules["torch"]
        groups: dict[object, dict[int, Any]] = {}
        for key, tensor in cls.tensors(owner):
            groups.setdefault((tensor.device, tensor.dtype), {})[key] = tensor
        for group in groups.values():
            found = torch.stack([value for tensor in group.values() for value in torch.aminmax(tensor)])
            size = sum(tensor.numel() for tensor in group.values()) * found.element_size()
            yield list(group), found, size if found.device.type == "cuda" else 0

    def tolerate(self, keys: list[int], extremes: list[float], *, nan: bool) -> None:
        """`nan`: the model is known to work with these values."""
        for key, state in _states(keys, extremes):
            self._tolerated[key] = state if nan else min(state, _INFINITE)

    def finite(self, keys: list[int], extremes: list[float]) -> bool:
        return all(state <= self._tolerated.get(key, _FINITE) for key, state in _states(keys, extremes))


def _parameters(owner: Any) -> Iterator[Any]:
    if isinstance(owner, sys.modules["torch"].nn.Module):  # ZeRO hides them from its optimizer
        return (item for item in owner.module.parameters() if item.requires_grad)
    return (item for group in owner.param_groups for item in group["params"])


def is_sharded(owner: Any) -> bool:
    """Whether other ranks hold the rest of these parameters, as with FSDP and ZeRO 3."""
    marks = ("ds_tensor", "_local_tensor", "_is_flat_param", "_fsdp_flattened")
    return any(hasattr(parameter, mark) for parameter in _parameters(owner) for mark in marks)


def _states(keys: list[int], extremes: list[float]) -> Iterator[tuple[int, int]]:
    """Of the tensors that are not finite."""
    for index, value in enumerate(extremes):
        if not math.isfinite(value):
            yield keys[index // 2], _NAN if math.isnan(value) else _INFINITE


def step_counter(optimizer: Any) -> Any:
    """The count of updates in the state of Adam and its like, which a checkpoint restores; None if there is none."""
    if isinstance(optimizer, sys.modules["torch"].nn.Module):
        return optimizer.global_steps
    states = [next(iter(optimizer.state.values()), None), *optimizer.param_groups[:1]]
    return next((state["step"] for state in states if isinstance(state, dict) and "step" in state), None)
