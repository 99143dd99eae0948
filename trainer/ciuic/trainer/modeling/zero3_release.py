"""Lets ZeRO 3 free the weights that it releases after a module's forward pass.

A release only points the parameter away from the gathered memory. A view that autograd has saved for the backward
pass, like the transposed weights of experts and FP8 layers, would keep that memory alive. Such views are saved here as
a position in their parameter, and rebuilt from the copy that DeepSpeed gathers for the backward pass.
"""

from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import deepspeed
import torch
from deepspeed.utils import z3_leaf_module

_AVAILABLE = deepspeed.zero.ZeroParamStatus.AVAILABLE


@dataclass(frozen=True, kw_only=True)
class _View:
    """A saved tensor that is part of a parameter. `offset` counts from the parameter's first element."""

    parameter: Any
    size: torch.Size
    stride: tuple[int, ...]
    offset: int


class _SavedWeights:
    """Hooks that make autograd save references to ZeRO 3 weights. They use addresses, so must not be compiled."""

    def __init__(self) -> None:
        self._scope = ExitStack()
        # By address of the storage, which several parameters may share.
        self._gathered: dict[int, set[torch.nn.Parameter]] = {}

    def begin(self, *_: object) -> None:
        # Around the whole pass, so that activation checkpointing overrides these hooks and not the reverse.
        self._gathered.clear()
        self._scope.enter_context(torch.autograd.graph.saved_tensors_hooks(self._pack, _unpack))

    def end(self, *_: object) -> None:
        self._scope.close()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def note(self, module: torch.nn.Module, _inputs: object) -> None:
        for parameter in module.parameters(recurse=z3_leaf_module(module)):
            self._gathered.setdefault(_address(parameter), set()).add(parameter)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _pack(self, tensor: torch.Tensor) -> torch.Tensor | _View:
        if type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided:
            # A parameter can also be gathered on access, outside its own module.
            owners = (tensor,) if hasattr(tensor, "ds_id") else self._gathered.get(_address(tensor), ())
            for parameter in owners:
                if view := _view_of(parameter, tensor):
                    return view
        return tensor.detach()  # an output that is saved with its own node would be a reference cycle


def free_released_weights(model: torch.nn.Module) -> None:
    """Install the hooks. Must follow `deepspeed.initialize`, whose own hooks gather the weights first."""
    saved = _SavedWeights()
    model.register_forward_pre_hook(saved.begin)
    model.register_forward_hook(saved.end, always_call=True)
    pending = [model]
    while pending:
        module = pending.pop()
        leaf = z3_leaf_module(module)  # gathered as a whole, with its children
        if list(module.parameters(recurse=leaf)):
            module.register_forward_pre_hook(saved.note)
        if not leaf:
            pending.extend(module.children())


def _address(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage().data_ptr())


def _view_of(parameter: torch.Tensor, tensor: torch.Tensor) -> _View | None:
    """None unless `tensor` lies within `parameter`, which may have been released and its address reused."""
    if _address(parameter) != _address(tensor) or parameter.dtype != tensor.dtype or not tensor.numel():
        return None
    offset = tensor.storage_offset() - parameter.storage_offset()
    last = offset + sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    if offset < 0 or last >= parameter.numel() or not parameter.is_contiguous():
        return None
    return _View(parameter=parameter, size=tensor.shape, stride=tensor.stride(), offset=offset)


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _unpack(saved: torch.Tensor | _View) -> torch.Tensor:
    if not isinstance(saved, _View):
        return saved
    parameter = saved.parameter
    whole = parameter.data if parameter.ds_status is _AVAILABLE else _gather(parameter)
    return whole.as_strided(saved.size, saved.stride, whole.storage_offset() + saved.offset)


def _gather(parameter: Any) -> torch.Tensor:
    """A temporary copy, for a gradient that bypasses the module's output, where DeepSpeed gathers for the backward pass.

    All ranks arrive here alike. The parameter's own state is left alone: a prefetch of it may be in flight.
    """
    shard, group = parameter.ds_tensor.to(parameter.device), parameter.ds_process_group
    whole = shard.new_empty(shard.numel() * torch.distributed.get_world_size(group))
    deepspeed.comm.all_gather_into_tensor(whole, shard, group=group)
    return whole
