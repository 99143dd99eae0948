"""The rules that every operator obeys, forward and backward: one device per operation, and results stay on it."""

import torch
from torch._guards import active_fake_mode
from torch.utils._python_dispatch import TorchDispatchMode

from tests.gpu.simulated import collectives, kernels
from tests.gpu.simulated.memory import HOST, block_of, place, resolve
from tests.gpu.simulated.streams import host_sync

# Their result, or its shape, is needed on the host.
_SYNCING = {
    *("_local_scalar_dense", "equal", "allclose", "is_nonzero", "nonzero", "masked_select", "bincount"),
    *("_unique2", "unique_dim", "unique_consecutive"),
}
_INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}  # indices may be on the host
_NO_HOST_SCALARS = {"stack", "cat", "_fused_adam_", "_fused_adamw_"}
_LOCAL = {"wait_tensor", "_wrap_tensor_autograd"}  # among the functional collectives
_UNCHECKED = {"set_", "_has_compatible_shallow_copy_type", "is_same_size", "lift_fresh"}


def _tensors(values):
    for value in values:
        if isinstance(value, torch.Tensor):
            yield value
        elif isinstance(value, (list, tuple)):
            yield from _tensors(value)


class DeviceRules(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if active_fake_mode():  # DTensor computes the shapes of its results in it
            return operator(*args, **kwargs)
        if any(kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # a subclass unwraps itself and comes back
        name = operator._opname
        if operator.is_view or name in _UNCHECKED:
            return operator(*args, **kwargs)
        placed = [
            (tensor, block) for tensor in _tensors((*args, *kwargs.values())) if (block := block_of(tensor))
        ]
        for _, block in placed:
            if block.is_cuda:
                block.use()
        if operator.namespace in {"c10d", "_c10d_functional"} and name not in _LOCAL:
            collectives.check(name, args, [block for _, block in placed])
        if name == "copy_":
            _copy(*args, **kwargs)
        if name == "copy_" or operator.namespace == "c10d":
            return operator(*args, **kwargs)
        return _compute(operator, name, args, kwargs, placed)


def _compute(operator, name, args, kwargs, placed):
    device = kernels.creation.device or _common_device(name, args, placed)
    if "device" in kwargs and str(kwargs["device"]).startswith("cuda"):
        device, kwargs = resolve(kwargs["device"]), {**kwargs, "device": HOST}
    if device is not None and device.type == "cuda":
        if _syncs(operator, name, args, kwargs):
            host_sync(name)
        result = kernels.run(operator, name, args, kwargs)
    else:
        result = operator(*args, **kwargs)
    if device is not None:
        for tensor in _tensors((result,)):
            place(tensor, device)
    return result


def _common_device(name, args, placed):
    """The device of the result; None if no operand decides it."""
    device = next((block.device for _, block in placed if block.is_cuda), None)
    if device is None:
        undecided = all(tensor.dim() == 0 for tensor, _ in placed) and len(placed) < len(list(_tensors(args)))
        return HOST if placed and not undecided else None
    for tensor, block in placed:
        if block.device != device and (block.is_cuda or not _may_be_on_host(name, args, tensor)):
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but found {device} and {block.device} "
                f"in {name} (a tensor of shape {tuple(tensor.shape)})"
            )
    return device


def _may_be_on_host(name, args, tensor):
    if tensor is args[0] and (name.endswith("_") or name in _INDEXING):
        return False
    if name in _INDEXING and any(tensor is index for index in args[1]):
        host_sync(f"{name} with host indices")
        return True
    return (tensor.dim() == 0 and name not in _NO_HOST_SCALARS) or (name == "cat" and tensor.shape == (0,))


def _syncs(operator, name, args, kwargs):
    if name in _INDEXING:  # a mask becomes indices, unless one number is filled in
        masked = any(index is not None and index.dtype is torch.bool for index in args[1])
        return masked and (name == "index" or args[2].numel() > 1)
    if operator is torch.ops.aten.repeat_interleave.Tensor:
        return kwargs.get("output_size") is None
    if name == "_grouped_mm":  # other types loop over the groups on the host
        return args[0].dtype is not torch.bfloat16
    return name in _SYNCING


def _copy(target, source, non_blocking=False):
    if not isinstance(source, torch.Tensor) or not (origin := block_of(source)):
        return
    if not (destination := block_of(target)):
        if source.dim() or origin.is_cuda:
            place(target, origin.device)
    elif destination.is_cuda != origin.is_cuda and not non_blocking and source.numel():
        host_sync("copy to the device" if destination.is_cuda else "copy to the host")
