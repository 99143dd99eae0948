"""DeepSpeed's save under ZeRO 3, without its work on each parameter.

The weights are in the optimizer's file, and the module's state has an empty tensor for each. To get those, DeepSpeed
walks the model four times.
"""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from ciuic_hook.shared.snapshots.capture import replaced


def _share_equal_values(tables: list[dict[str, Any]]) -> None:
    """Thousands of shapes and versions are equal, and an object that recurs is pickled only once."""
    distinct: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            table[key] = distinct.setdefault(repr(value), value)


class PartitionedState:
    """The module's state as if all parameters were partitioned. Only names are kept; buffers are looked up each time."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._template = engine.module.state_dict(keep_vars=True)
        self._buffers: list[tuple[str, torch.nn.Module, str]] = []
        self._complete = True
        buffers = dict(engine.module.named_buffers(remove_duplicate=False))
        empty: dict[torch.dtype, torch.Tensor] = {}
        for key, value in self._template.items():
            self._template[key] = None
            if hasattr(value, "ds_id"):
                self._template[key] = empty.setdefault(value.dtype, torch.empty(0, dtype=value.dtype))
            elif key in buffers and buffers[key] is value:
                path, _, name = key.rpartition(".")
                self._buffers.append((key, engine.module.get_submodule(path), name))
            else:  # computed by the module, at each save
                self._complete = False
        # The engine caches the shapes, so this lasts.
        _share_equal_values([self._template._metadata, *engine._get_zero_param_shapes()])  # noqa: SLF001

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Around `save_checkpoint`."""
        with replaced(self._engine.module, **({"state_dict": self._state} if self._complete else {})):
            yield

    def _state(self, **_: object) -> dict[str, torch.Tensor]:
        state = OrderedDict(self._template)
        vars(state).update(vars(self._template))  # the modules' versions
        state.update((key, getattr(owner, name)) for key, owner, name in self._buffers)
        return state
