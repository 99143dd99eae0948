"""NCCL groups: Gloo does the work, and host tensors are refused."""

import contextlib
import functools
import os

import torch
import torch.distributed as dist
from torch.distributed import device_mesh

from tests.gpu.simulated import trace

_gloo = set()  # names of the groups for which Gloo was asked; the others inherit the default group's backend
_default = {"backend": "gloo"}


def backend_of(group=None):
    return "gloo" if group is not None and group.group_name in _gloo else _default["backend"]


def _backend_config(group=None):
    backend = backend_of(group)
    return {"nccl": "cuda:nccl", "gloo": "cpu:gloo,cuda:gloo"}.get(backend, backend)


def _carrier():
    """torch's fake backend, with which one process stands for many ranks, needs no replacement."""
    return "fake" if _default["backend"] == "fake" else "gloo"


@contextlib.contextmanager
def _interface(backend):
    """NCCL does not depend on Gloo's setting."""
    hidden = None if backend == "gloo" else os.environ.pop("GLOO_SOCKET_IFNAME", None)
    try:
        yield
    finally:
        if hidden is not None:
            os.environ["GLOO_SOCKET_IFNAME"] = hidden


def check(name, args, blocks):
    backend = backend_of(_group_of(args))
    if backend == "nccl" and name != "barrier" and not all(block.is_cuda for block in blocks):
        raise RuntimeError(
            f"No backend type associated with device type cpu (a host tensor in NCCL's {name})"
        )
    trace.record(backend, name.strip("_"), bytes=max(map(_bytes, args)))


def _group_of(args):
    """DTensor's functional collectives end with the group or its name."""
    if boxed := [each for each in args if isinstance(each, torch.ScriptObject)]:
        return dist.ProcessGroup.unbox(boxed[0])
    return dist.distributed_c10d._resolve_process_group(args[-1]) if isinstance(args[-1], str) else args[-1]


def _bytes(argument):
    return sum(map(_bytes, argument)) if isinstance(argument, list) else getattr(argument, "nbytes", 0)


def install():
    init_process_group, new_group = dist.init_process_group, dist.new_group

    @functools.wraps(init_process_group)
    def init_with_gloo(backend=None, *args, device_id=None, **kwargs):
        _default["backend"] = backend or "nccl"
        with _interface(backend):
            return init_process_group(_carrier(), *args, **kwargs)

    @functools.wraps(new_group)
    def new_with_gloo(ranks=None, timeout=None, backend=None, *args, device_id=None, **kwargs):
        with _interface(backend):
            group = new_group(ranks, timeout, _carrier(), *args, **kwargs)
        if backend == "gloo" and isinstance(group, dist.ProcessGroup):
            _gloo.add(group.group_name)
        return group

    dist.init_process_group, dist.new_group, dist.get_backend = init_with_gloo, new_with_gloo, backend_of
    device_mesh.new_group, device_mesh.get_backend = new_with_gloo, backend_of
    dist.get_backend_config = _backend_config
    dist.distributed_c10d._get_object_coll_device = lambda group=None: (
        "cpu" if backend_of(group) == "gloo" else "cuda"
    )
