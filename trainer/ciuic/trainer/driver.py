"""Keeps the GPU driver out of the process that imports the trainer: neither CUDA nor NVML survives a fork."""

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

_FAILED = 255  # exit code of a child that could not count


@contextmanager
def driver_left_closed() -> Iterator[None]:
    """For importing DeepSpeed and transformers, which ask whether there are GPUs.

    torch counts GPUs through NVML, which it leaves open. For MIG devices it initialises CUDA instead, after which no
    forked worker can use them. So a child process counts. DeepSpeed opens NVML if it can import pynvml.
    """
    cuda: Any = torch.cuda
    count = cuda._device_count_nvml  # noqa: SLF001 - the public functions are compared by identity in torch.compile
    modules: dict[str, Any] = sys.modules
    pynvml = modules.get("pynvml")

    def count_here() -> int:
        cuda._device_count_nvml = count  # noqa: SLF001
        return int(torch.cuda.device_count())

    cuda._device_count_nvml = functools.cache(lambda: _in_child(count_here))  # noqa: SLF001
    modules["pynvml"] = None  # makes its import fail
    try:
        yield
    finally:
        cuda._device_count_nvml = count  # noqa: SLF001
        del modules["pynvml"]
        if pynvml is not None:
            modules["pynvml"] = pynvml


def _in_child(count: Callable[[], int]) -> int:
    """The result of `count` in a fork; -1 if it fails, which has torch ask CUDA and report the error."""
    pid = os.fork()
    if pid == 0:
        code = _FAILED
        try:
            code = count()
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code if 0 <= code < _FAILED else -1


def ask_cuda_for_free_memory(accelerator: Any) -> None:
    """Have DeepSpeed's accelerator ask CUDA, which knows a GPU by whatever name it was selected.

    With NVML, DeepSpeed reads CUDA_VISIBLE_DEVICES as numbers and fails on UUIDs. Without it, DeepSpeed takes all
    memory outside torch's tensors for free.
    """
    if accelerator.device_name() == "cuda" and torch.backends.cuda.is_built():
        accelerator.available_memory = lambda device_index=None: torch.cuda.mem_get_info(device_index)[0]
