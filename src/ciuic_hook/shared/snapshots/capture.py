"""Runs a framework's own save without a disk, and lets its own load read a snapshot."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ciuic_hook.shared.snapshots.image import Safetensors
from ciuic_hook.shared.snapshots.names import LARGE

Files = dict[str, Any]  # by relative path: bytes, `Safetensors`, or what `torch.save` takes
_local = threading.local()


def capture(folder: str, save: Callable[[str], object]) -> Files:
    """What `save(folder)` writes. Tensors are only referred to; other files pass through the folder."""
    files: Files = {}
    _local.active, level = (folder + os.sep, files), logging.root.manager.disable
    os.makedirs(folder, exist_ok=True)
    logging.disable(max(level, logging.INFO))  # it would announce a checkpoint
    try:
        save(folder)
        for parent, _, names in os.walk(folder):
            for path in (os.path.join(parent, name) for name in names):
                with open(path, "rb") as file:
                    files[os.path.relpath(path, folder)] = file.read()
    finally:
        logging.disable(level)
        _local.active = None
        shutil.rmtree(folder, ignore_errors=True)
    return files


def capturing() -> bool:
    return getattr(_local, "active", None) is not None


def intercept(function: str, target: object, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bool:
    """During `capture`: take a call of `torch.save` or `save_file`. False if it must write its file itself."""
    folder, files = _local.active
    path = os.path.normpath(target) if isinstance(target, (str, os.PathLike)) else ""
    content = args[0] if args else kwargs.get("obj", kwargs.get("tensors"))
    if not (path.startswith(folder) and isinstance(content, Mapping)):
        return False
    if function == "save_file":
        content = Safetensors(dict(content), args[2] if len(args) > 2 else kwargs.get("metadata"))
    files[path.removeprefix(folder)] = content
    return True


@contextlib.contextmanager
def replaced(owner: Any, **members: Any) -> Iterator[None]:
    """Attributes of one object, for the time of the block."""
    own = vars(owner)
    before = {name: own[name] for name in members if name in own}
    own.update(members)
    try:
        yield
    finally:
        for name in members:
            del own[name]
        own.update(before)


@contextlib.contextmanager
def on_its_own(engine: Any) -> Iterator[None]:
    """Around DeepSpeed's save: without a collective, so that one rank may fail in it, and without clones on the GPU.

    ZeRO 3 would partition the parameters that it has gathered, and gather them again. They are only hidden instead.
    """
    partitions = engine.zero_optimization_partition_weights()
    parameters = engine.module.parameters() if partitions else ()
    gathered = [(item, item.data) for item in parameters if hasattr(item, "ds_id") and item.numel()]
    with contextlib.ExitStack() as stack:
        stack.enter_context(replaced(sys.modules["deepspeed.comm"], barrier=nothing))
        stack.enter_context(replaced(engine, _checkpoint_tag_validation=nothing))
        if partitions:
            events = dict.fromkeys(("checkpoint_event_prologue", "checkpoint_event_epilogue"), nothing)
            stack.enter_context(replaced(engine.optimizer, **events))
        for parameter, data in gathered:
            stack.callback(setattr, parameter, "data", data)
            parameter.data = data.new_empty(0)
        if engine.has_moe_layers:  # it clones each expert, and a snapshot would hold them all at once
            stack.enter_context(_without_clones())
        yield


def _without_clones() -> Any:
    import torch

    class Mode(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
        def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
            return args[0] if func is torch.Tensor.clone else func(*args, **(kwargs or {}))

    return Mode()


def nothing(*_: object, **__: object) -> None:
    pass


class View:
    """A snapshot as a checkpoint at `path`: links to this process's descriptors of its files."""

    def __init__(self, folder: str, name: str) -> None:
        self.path = os.path.join(folder, name)
        self._folder = folder
        self._descriptors: dict[int, str] = {}  # each with its link
        shutil.rmtree(folder, ignore_errors=True)

    def add(self, path: str, descriptor: int | None) -> None:
        """Takes over the descriptor. None: an empty file, which the framework lists but does not read."""
        link = os.path.normpath(os.path.join(self.path, path))
        self._descriptors.update({} if descriptor is None else {descriptor: link})
        os.makedirs(os.path.dirname(link), exist_ok=True)
        if descriptor is None:
            os.close(os.open(link, os.O_CREAT, 0o600))
        else:
            os.symlink(f"/proc/self/fd/{descriptor}", link)

    def close_large_files(self) -> None:
        """The server cannot free a file that is open."""
        for descriptor in [item for item in self._descriptors if os.fstat(item).st_size >= LARGE]:
            os.unlink(self._descriptors.pop(descriptor))
            os.close(descriptor)

    def close(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
        while self._descriptors:
            os.close(self._descriptors.popitem()[0])
