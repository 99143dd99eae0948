"""torch.cuda for a node of eight 80 GiB devices with compute capability 9.0."""

import os
import types

import torch

from tests.gpu.simulated import memory, streams, trace
from tests.gpu.simulated.kernels import generator

NAME = "Simulated CUDA device"
TOTAL = 80 << 30


def set_device(device):
    memory.thread.index = memory.resolve(device).index


class DeviceGuard:
    def __init__(self, device):
        self._device = device

    def __enter__(self):
        self._before = memory.thread.index
        if self._device not in (None, -1):
            set_device(self._device)

    def __exit__(self, *_):
        memory.thread.index = self._before


def properties(device=None):
    memory.start()
    return types.SimpleNamespace(name=NAME, total_memory=TOTAL, major=9, minor=0, multi_processor_count=132)


def allocated(device=None):
    return memory.live["device_bytes"]


def peak(device=None):
    return memory.since_reset["peak"]


def nothing(*_, **__):
    return 0


def install():
    def set_sync_debug_mode(mode):
        streams.sync_debug["mode"] = {"default": 0, "warn": 1, "error": 2}.get(mode, mode)

    cudart = types.SimpleNamespace(cudaHostRegister=nothing, cudaHostUnregister=nothing)
    members = {
        "is_available": lambda: memory.device_count() > 0,
        "is_initialized": lambda: memory.context["pid"] == os.getpid(),
        "_lazy_init": memory.initialize,
        "device_count": memory.device_count,
        "current_device": lambda: memory.resolve("cuda").index,
        "set_device": set_device,
        "device": DeviceGuard,
        "get_device_properties": properties,
        "get_device_name": lambda device=None: properties().name,
        "get_device_capability": lambda device=None: (properties().major, properties().minor),
        "is_bf16_supported": lambda including_emulation=True: True,
        "Stream": streams.Stream,
        "Event": streams.Event,
        "stream": streams.use,
        "current_stream": streams.current,
        "default_stream": lambda device=None: streams.DEFAULT,
        "synchronize": streams.synchronize,
        "get_sync_debug_mode": lambda: streams.sync_debug["mode"],
        "set_sync_debug_mode": set_sync_debug_mode,
        "is_current_stream_capturing": lambda: False,
        "manual_seed": generator.manual_seed,
        "manual_seed_all": generator.manual_seed,
        "get_rng_state": lambda device=None: generator.get_state(),
        "set_rng_state": lambda state, device=None: generator.set_state(state),
        "memory_allocated": allocated,
        "memory_reserved": allocated,
        "max_memory_allocated": peak,
        "max_memory_reserved": peak,
        "reset_peak_memory_stats": lambda device=None: memory.since_reset.update(peak=allocated()),
        "mem_get_info": lambda device=None: (TOTAL - allocated(), TOTAL),
        "memory_stats": lambda device=None: {},
        "empty_cache": nothing,
        "cudart": lambda: cudart,
    }
    for name, member in members.items():
        setattr(torch.cuda, name, member)
    for name in (
        "get_rng_state",
        "set_rng_state",
        "device_count",
    ):  # for `get_rng_state_all`, which Trainer calls
        setattr(torch.cuda.random, name, members[name])
    torch.cuda.nvtx.range_push = torch.cuda.nvtx.range_pop = nothing
    torch.cuda.nccl.version = lambda: (2, 29, 7)
    _install_accelerator(members)
    trace.follow_progress()


def _install_accelerator(members):
    """torch.accelerator, which a DataLoader, FSDP2 and Accelerate ask. Its own functions would call the real driver."""
    renamed = {
        "current_device_index": members["current_device"],
        "set_device_index": set_device,
        "device_index": DeviceGuard,
        "get_memory_info": members["mem_get_info"],
    }
    for name, member in (members | renamed).items():
        if hasattr(torch.accelerator, name):
            setattr(torch.accelerator, name, member)
    torch._C._accelerator_getAccelerator = torch._C._get_accelerator = lambda: torch.device("cuda")
