"""Where each tensor is. All data stays on the CPU; a storage carries a Block, so views and `.data` follow it.

A storage that torch's C++ code creates from another tensor's options has no Block yet. It fits any device, and takes
the place of the first tensor that it meets.
"""

import os
import threading

import torch

from tests.gpu.simulated import streams, trace

HOST = torch.device("cpu")
real_device = torch._C.TensorBase.device.__get__
_storage = torch._C.TensorBase.untyped_storage
_PLAIN = (torch.Tensor, torch.nn.Parameter)

live = {"device_bytes": 0, "host_bytes": 0}
since_reset = {"peak": 0}
context = {"pid": None}  # the process that has used the device


class _Thread(threading.local):
    index = 0  # as in CUDA, a new thread starts on the first device


thread = _Thread()


def device_count():
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return 8 if visible is None else len([name for name in visible.split(",") if name])


def initialize():
    if context["pid"] not in (None, os.getpid()):
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
    context["pid"] = os.getpid()


def start():
    """Through the function that torch calls at the first use, where the hook parks a rank."""
    if context["pid"] != os.getpid():
        torch.cuda._lazy_init()


def resolve(device):
    """The complete device for anything that torch accepts as one."""
    if device is None:
        return None
    device = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
    if device.type != "cuda":
        return HOST if device.type == "cpu" else device
    start()
    index = thread.index if device.index is None else device.index
    if index >= device_count():
        raise RuntimeError("CUDA error: invalid device ordinal")
    return torch.device("cuda", index)


class Block:
    """One allocation. It lives exactly as long as its storage."""

    def __init__(self, device):
        self.device, self.is_cuda, self.pinned = device, device.type == "cuda", False
        self.size = 0
        self.stream = streams.current()
        if self.is_cuda:
            self.stream.allocate()
        self.recorded = set()  # streams named by record_stream
        self.foreign_uses = {}  # other stream → its last operation on this block

    def resize(self, size):
        key = "device_bytes" if self.is_cuda else "host_bytes"
        live[key] += size - self.size
        self.size = size
        trace.peaks[key] = max(trace.peaks[key], live[key])
        since_reset["peak"] = max(since_reset["peak"], live["device_bytes"])

    def use(self):
        if (stream := streams.current()) is not self.stream:
            self.foreign_uses[stream] = stream.tick()

    def __del__(self, live=live):
        """The memory returns to the pool of its own stream at once, unless record_stream named the other users."""
        live["device_bytes" if self.is_cuda else "host_bytes"] -= self.size
        for stream, tick in self.foreign_uses.items():
            if self.size and stream not in self.recorded:
                self.stream.freed.append((stream, tick, f"{self.size} bytes freed at {trace.site()}"))


def _storage_of(tensor):
    if type(tensor) not in _PLAIN and hasattr(tensor, "__tensor_flatten__"):  # torchao's wrappers
        return _storage_of(getattr(tensor, tensor.__tensor_flatten__()[0][0]))
    try:
        return _storage(tensor)
    except (NotImplementedError, RuntimeError):  # sparse tensors have none
        return None


def block_of(tensor):
    return getattr(_storage_of(tensor), "block", None)


def on_device(tensor):
    return (block := block_of(tensor)) is not None and block.is_cuda


def place(tensor, device):
    """Put a tensor that has no place yet on this device."""
    storage = _storage_of(tensor)
    if storage is not None and storage.device == HOST:
        if not hasattr(storage, "block"):
            storage.block = Block(device)
        storage.block.resize(storage.nbytes())
    return tensor
