"""Shards the model during construction under ZeRO 3, so that it may exceed one rank's memory."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any

import deepspeed
import torch

_FORMATS = {"bf16": torch.bfloat16, "fp16": torch.float16}
_Reader = Callable[[torch.Tensor, range], None]  # fills these positions of a whole weight


class _Owner(torch.nn.Module):  # type: ignore[misc]
    """Registers existing parameters: `zero.Init` shards those of every module that is constructed within it."""

    def __init__(self, parameters: Iterable[torch.nn.Parameter]) -> None:
        super().__init__()
        for index, parameter in enumerate(parameters):
            self.register_parameter(str(index), parameter)


class Division:
    """Takes a network's modules one by one, from names and shapes (`meta`) to this rank's parts of their weights.

    Between `open` and `close` a module's own parameters are whole, in float32. They lie in one place that all modules
    use in turn: memory that comes and goes between the parts would leave gaps as large as the parts.
    """

    def __init__(self, model: torch.nn.Module, settings: Mapping[str, Any]) -> None:
        """`settings` is DeepSpeed's JSON."""
        largest = max(_size(module) for module in model.modules())
        dtype = next((its for key, its in _FORMATS.items() if settings[key]["enabled"]), torch.float32)
        self._whole = torch.empty(largest, dtype=torch.float32)
        self._formatted = self._whole if dtype is torch.float32 else torch.empty(largest, dtype=dtype)
        # Tensors are not created within it, so torch's constructors need not be replaced.
        self._zero = deepspeed.zero.Init(config_dict_or_path=dict(settings), tensor_overrides=[])
        self._device = deepspeed.get_accelerator().current_device_name()

    @property
    def leads(self) -> bool:
        """Whether the parts of all ranks are cut from this rank's weights: DeepSpeed sends them to the others."""
        return bool(torch.distributed.get_rank(self._zero.get_dp_process_group()) == 0)

    def batch(self) -> AbstractContextManager[None]:
        """A context for many calls of `close`, each of which would otherwise patch all of torch's module classes anew."""
        context: AbstractContextManager[None] = self._zero
        return context

    def open(self, module: torch.nn.Module) -> None:
        """Make the module's own parameters and buffers whole; nobody has filled them."""
        at = 0
        for name, empty in module.named_parameters(recurse=False):
            place = self._whole.narrow(0, at, empty.numel()).view(empty.shape)
            module.register_parameter(name, torch.nn.Parameter(place))
            at += empty.numel()
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, torch.empty_like(buffer, device="cpu"))

    def close(self, module: torch.nn.Module, readers: Mapping[torch.Tensor, _Reader] | None = None) -> None:
        """Leave this rank its part of the parameters, and the buffers on its device. All ranks must call it.

        Each rank reads its own part of the parameters in `readers`. The others come from the leading rank.
        """
        # The engine does not move a model that is sharded already, and `zero.Init` moves only parameters.
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, buffer.to(self._device))
        # A tied parameter has been sharded with its first module.
        whole = [
            parameter for parameter in module.parameters(recurse=False) if not hasattr(parameter, "ds_id")
        ]
        at, broadcast = 0, []
        for parameter in whole:
            place = self._formatted.narrow(0, at, parameter.numel()).view(parameter.shape)
            at += parameter.numel()
            if readers and parameter in readers:
                parameter.data = place
                self._read_shard(parameter, readers[parameter])
            else:
                parameter.data = place.copy_(parameter)
                broadcast.append(parameter)
        if broadcast:
            with self._zero:
                _Owner(broadcast)

    def _read_shard(self, parameter: Any, read: _Reader) -> None:
        """Shard as `zero.Init` does, but without moving the whole weight to the device and broadcasting it."""
        self._zero._convert_to_deepspeed_param(parameter)  # noqa: SLF001 - every public way broadcasts
        padded = parameter.numel() + -parameter.numel() % parameter.ds_process_group.size()
        # With `zero_hpz_partition_size`, a rank also holds a larger shard within a smaller group.
        for group in filter(None, (parameter.ds_process_group, parameter.ds_zero_param_process_group)):
            size = padded // group.size()
            read(parameter.data, range(group.rank() * size, (group.rank() + 1) * size))
        parameter.partition()
        parameter.data = parameter.data.to(self._device)  # empty by now


def shard(model: torch.nn.Module, settings: Mapping[str, Any], done: Callable[[], None]) -> None:
    """Shard a model that is whole in host memory; otherwise the engine would first move all of it to the device.

    `done` is called after each module. All ranks must call it.
    """
    division = Division(model, settings)
    with division.batch():
        for module in model.modules():
            division.close(module)
            done()


def _size(module: torch.nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters(recurse=False))
