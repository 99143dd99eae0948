"""Brings small tensors to the host without waiting for the device."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any


def readable(value: Any) -> Any:
    """This rank's part of a floating-point tensor, detached. None if it has no data on a CPU or CUDA device."""
    torch = sys.modules["torch"]
    if not isinstance(value, torch.Tensor):
        return None
    tensor = getattr(value, "_local_tensor", value).detach()  # a DTensor's shard
    dense = type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_nested
    if not dense or tensor.device.type not in {"cpu", "cuda"} or not tensor.numel():
        return None
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    # torch cannot reduce 8-bit floats, and FSDP frees the storage of what it has gathered.
    usable = tensor.is_floating_point() and tensor.element_size() > 1 and tensor.untyped_storage().size()
    return tensor if usable else None


def scalar(value: Any) -> Any:
    """A readable tensor with one element, without dimensions. Otherwise None."""
    tensor = readable(value)
    if tensor is None or tensor.numel() != 1:
        return None
    return tensor.reshape(()) if tensor.dim() else tensor


def capturing() -> bool:
    """Whether a CUDA graph is being recorded, which forbids copies to the host and queries of events."""
    cuda = sys.modules["torch"].cuda
    return bool(cuda.is_initialized() and cuda.is_current_stream_capturing())


class Readback:
    """Passes the values of tensors to their callbacks, in the order in which they were added."""

    def __init__(self) -> None:
        self._queue: deque[tuple[Any, Any, Callable[[Any], object]]] = deque()

    def add(self, tensor: Any, callback: Callable[[Any], object]) -> None:
        """A CUDA tensor is delivered by a later `poll`. None only takes its place in the order."""
        if tensor is not None and tensor.device.type == "cuda":
            cuda = sys.modules["torch"].cuda
            copy, copied = tensor.to("cpu", non_blocking=True), cuda.Event()
            copied.record(cuda.current_stream(tensor.device))
            self._queue.append((copy, copied, callback))
            return
        values = None if tensor is None else tensor.tolist()
        if self._queue:
            self._queue.append((values, None, callback))
        else:
            callback(values)

    def poll(self) -> None:
        """Deliver what has arrived."""
        while self._queue:
            values, copied, callback = self._queue[0]
            if copied is not None and not copied.query():
                return
            self._queue.popleft()
            callback(values if copied is None else values.tolist())

    def wait(self, seconds: float) -> None:
        """Deliver everything, unless the device is stuck."""
        deadline = time.monotonic() + seconds
        self.poll()
        while self._queue and time.monotonic() < deadline:
            time.sleep(0.001)
            self.poll()
