"""Copies of a state in the host's memory, so that training may change the state while the copy is written.

The memory is taken once and used again by every save: one copy of what this rank writes, never two.
"""

import copy
import mmap
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ciuic_hook.shared.snapshots.arena import ALIGNMENT, Arena, Identity, identity, pieces


class HostCopies:
    """Makes copies, one for each name at a time: the next copy of a name overwrites the one before."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._arenas: dict[str, Arena] = {}

    def take(self, name: str, state: Any, moved: Callable[[], None]) -> Any:
        """The same state with every tensor, and every object that could change, copied. Complete when it returns."""
        offsets: dict[Identity, int] = {}
        total = 0
        for tensor in _tensors(state):
            if identity(tensor) not in offsets:
                offsets[identity(tensor)] = total
                size = tensor.numel() * tensor.element_size()
                total += -(-size // ALIGNMENT) * ALIGNMENT
        arena = self._arena(name, total)
        copies: dict[Identity, torch.Tensor] = {}

        def copied(tensor: torch.Tensor) -> torch.Tensor:
            key = identity(tensor)
            if key not in copies:  # tied weights stay tied
                moved()
                copies[key] = arena.tensor(offsets[key], tensor)
                for target, source in pieces(copies[key], tensor.detach()):
                    target.copy_(source, non_blocking=True)
            return copies[key]

        found = _mapped(state, copied)
        if self._device.type == "cuda":
            torch.cuda.current_stream(self._device).synchronize()
        return found

    def _arena(self, name: str, size: int) -> Arena:
        arena = self._arenas.get(name)
        if arena is None or arena.size < size:
            if arena is not None:
                arena.release()
            self._arenas.pop(name, None)  # freed before the larger one is taken
            arena = self._arenas[name] = Arena(max(size, mmap.PAGESIZE), self._device)
        return arena


def tensor_bytes(state: Any) -> int:
    """Bytes of the tensors in a state: about the size of its file."""
    return sum(tensor.numel() * tensor.element_size() for tensor in _tensors(state))


def _plain(value: Any) -> bool:
    """Whether this is a tensor that a copy of its numbers describes."""
    dense = isinstance(value, torch.Tensor) and type(value) in {torch.Tensor, torch.nn.Parameter}
    return dense and value.layout is torch.strided and not value.is_meta and value.numel() > 0


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    if _plain(value):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _tensors(item)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _tensors(item)


def _mapped(value: Any, copied: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """The same structure; what is no container and no plain tensor is copied deeply."""
    if _plain(value):
        return copied(value)
    if isinstance(value, dict):
        made = copy.copy(value)  # an OrderedDict from a module has attributes too, a defaultdict its factory
        for key, item in value.items():
            made[key] = _mapped(item, copied)
        for key, item in getattr(value, "__dict__", {}).items():
            setattr(made, key, copy.deepcopy(item))
        return made
    if isinstance(value, (list, tuple)):
        items = [_mapped(item, copied) for item in value]
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    return copy.deepcopy(value)
