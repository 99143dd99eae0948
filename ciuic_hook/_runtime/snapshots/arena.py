"""Host memory that tensors are copied into."""

from __future__ import annotations

import contextlib
import logging
import mmap
from collections.abc import Callable
from typing import Any

from ciuic_hook._runtime.background import Background

log = logging.getLogger(__name__)

ALIGNMENT = 64  # bytes; what vector instructions like
_MAP_POPULATE = getattr(mmap, "MAP_POPULATE", 0x8000)  # Python 3.9 lacks the name
Tensor = Any  # torch is imported on use
Device = Any
Identity = tuple[object, ...]


class Arena:
    """Memory for the tensors of one file. On CUDA it is locked (pinned), so that the copy runs at the bus's speed."""

    def __init__(self, size: int, device: Device, descriptor: int = -1) -> None:
        """`descriptor`: a memory file to map instead of private memory."""
        self.size = size
        self._device = device
        private, shared = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, mmap.MAP_SHARED | _MAP_POPULATE
        self._memory = mmap.mmap(descriptor, size, flags=private if descriptor < 0 else shared)
        if descriptor < 0:
            with contextlib.suppress(OSError):  # huge pages make the first copy several times faster
                self._memory.madvise(mmap.MADV_HUGEPAGE)
        self._pinned = device.type == "cuda" and self._registered()

    def tensor(self, offset: int, like: Tensor) -> Tensor:
        """A contiguous tensor like this one, with a storage of its own: torch.save writes storages whole."""
        import torch

        count = like.numel() * like.element_size()
        raw = torch.frombuffer(self._memory, dtype=torch.uint8, offset=offset, count=count)
        return raw.view(like.dtype).view(like.shape)

    def write(self, offset: int, data: bytes) -> None:
        self._memory[offset : offset + len(data)] = data

    def release(self) -> None:
        if self._pinned:
            self._call(lambda runtime: runtime.cudaHostUnregister(self._address()))
            self._pinned = False

    def _registered(self) -> bool:
        error = self._call(lambda runtime: runtime.cudaHostRegister(self._address(), self.size, 0))
        if int(error) != 0:
            log.warning("%d MB of memory could not be pinned (%s): saves are slower", self.size >> 20, error)
        return int(error) == 0

    def _call(self, call: Callable[[Any], Any]) -> Any:
        """The result of a call of the CUDA runtime that may fail, made in a thread of its own.

        The runtime keeps the last error for each thread, and torch raises it after that thread's next kernel launch.
        torch offers no call that clears it.
        """
        import torch

        def on_device() -> Any:
            torch.cuda.set_device(self._device)  # else the thread would open a context on GPU 0
            return call(torch.cuda.cudart())

        job = Background(on_device, "pinning")
        job.wait()
        return job.result()

    def _address(self) -> int:
        import torch

        return int(torch.frombuffer(self._memory, dtype=torch.uint8).data_ptr())


def identity(tensor: Tensor) -> Identity:
    return (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
