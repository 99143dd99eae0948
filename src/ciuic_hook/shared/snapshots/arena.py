"""Host memory that tensors are copied into."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import stat
from collections.abc import Callable
from functools import partial
from typing import Any

from ciuic_hook.shared.background import Background
from ciuic_hook.shared.snapshots.wire import SnapshotError

log = logging.getLogger(__name__)

ALIGNMENT = 64  # bytes; what vector instructions like
_MADV_POPULATE_WRITE = 23  # Linux 5.14
_TOUCHED = 1 << 20  # bytes at a time: other threads cannot map memory meanwhile
# Memory is pinned, copied and checked in pieces that begin at multiples of this address. Pinning holds a lock of the
# driver that stops the node's other CUDA calls, and Linux 6.11 to 6.13 refuse more than 2 GB.
PIECE = 1 << 28
Tensor = Any  # torch is imported on use
Device = Any
Identity = tuple[object, ...]


class Arena:
    """Memory for the tensors of one file. On CUDA it is locked (pinned), so that the copy runs at the bus's speed."""

    def __init__(self, size: int, device: Device, descriptor: int = -1) -> None:
        """`descriptor`: a memory file to map instead of private memory."""
        self.size = size
        self._device = device
        private, shared = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, mmap.MAP_SHARED
        self._memory = mmap.mmap(descriptor, size, flags=private if descriptor < 0 else shared)
        with contextlib.suppress(OSError):
            self._memory.madvise(mmap.MADV_DONTDUMP)
        self._pinned: list[int] = []
        if descriptor >= 0:
            self._touch(descriptor)
        else:
            with contextlib.suppress(OSError):  # huge pages make the first copy several times faster
                self._memory.madvise(mmap.MADV_HUGEPAGE)
        if device.type == "cuda":
            self._call(partial(self._pin, descriptor))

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
            self._call(self._unpin)

    def _touch(self, descriptor: int) -> None:
        """Without the interpreter's lock."""
        madvise, first = ctypes.CDLL(None).madvise, self._address()
        for at in range(0, self.size, _TOUCHED):
            check_kept(descriptor)
            start, count = ctypes.c_void_p(first + at), min(_TOUCHED, self.size - at)
            if madvise(start, ctypes.c_size_t(count), _MADV_POPULATE_WRITE):
                ctypes.memset(start, 0, count)

    def _pin(self, descriptor: int, runtime: Any) -> None:
        try:
            for start, end in _spans(self._address(), self.size):
                check_kept(descriptor)
                if int(error := runtime.cudaHostRegister(start, end - start, 0)):
                    megabytes = (self._address() + self.size - start) >> 20
                    log.warning(
                        "%d MB of memory could not be pinned (%s): saves are slower", megabytes, error
                    )
                    return
                self._pinned.append(start)
        except BaseException:
            self._unpin(runtime)
            raise

    def _unpin(self, runtime: Any) -> None:
        while self._pinned:
            runtime.cudaHostUnregister(self._pinned.pop())

    def _call(self, call: Callable[[Any], Any]) -> Any:
        """The result of a call of the CUDA runtime that may fail, made in a thread of its own.

        The runtime keeps the last error for each thread, and torch raises it after that thread's next kernel launch.
        torch offers no call that clears it.
        """
        import torch

        def on_device() -> Any:
            torch.cuda.set_device(self._device)  # else the thread would open a context on GPU 0
            return call(torch.cuda.cudart())

        return Background(on_device, "pinning").result()

    def _address(self) -> int:
        return ctypes.addressof(ctypes.c_char.from_buffer(self._memory))


def check_kept(descriptor: int) -> None:
    """Raises once the server has taken a memory file back, since any access would allocate it again."""
    if descriptor >= 0 and not os.fstat(descriptor).st_mode & stat.S_IWUSR:  # see `Buffer.discard`
        raise SnapshotError("the node needs the memory")


def pieces(target: Tensor, source: Tensor) -> list[tuple[Tensor, Tensor]]:
    """The copy into an arena, as one for each piece: CUDA refuses a copy across two pinned ranges."""
    address = target.data_ptr()
    if address % PIECE + target.nbytes <= PIECE:
        return [(target, source)]
    counts = [(end - start) // target.element_size() for start, end in _spans(address, target.nbytes)]
    return list(zip(target.view(-1).split(counts), source.reshape(-1).split(counts)))


def _spans(address: int, size: int) -> list[tuple[int, int]]:
    starts = range(address - address % PIECE, address + size, PIECE)
    return [(max(start, address), min(start + PIECE, address + size)) for start in starts]


def identity(tensor: Tensor) -> Identity:
    return (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
