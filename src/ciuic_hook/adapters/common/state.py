"""What the adapters share: DeepSpeed's engine, and which save code is the library's."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterable, Iterator
from types import MethodType
from typing import Any

from ciuic_hook.shared.snapshots.capture import nothing, on_its_own, replaced
from ciuic_hook.verification.attributes import FRAMEWORKS

_LIBRARIES = {"transformers", "peft", "deepspeed", "lightning", "lightning_fabric", "pytorch_lightning"}


@contextlib.contextmanager
def trimmed(engine: Any, *, first: bool) -> Iterator[None]:
    """DeepSpeed's save without its clones of the tensors; later also without its scripts."""
    with (
        on_its_own(engine),
        replaced(engine, **({} if first else {"_copy_recovery_script": nothing})),
        replaced(engine.checkpoint_engine, preserves_storage_sharing=lambda: False),
    ):
        yield


def engine_obstacle(engine: Any) -> str:
    """The feature of this DeepSpeed engine that keeps its state out of a snapshot, if any."""
    zero = engine.config.get("zero_optimization", {})
    if any((zero.get(name) or {}).get("device") == "nvme" for name in ("offload_optimizer", "offload_param")):
        return "nvme"
    if zero.get("elastic_checkpoint"):
        return "elastic_checkpoint"
    if engine.mp_world_size > 1 or getattr(engine, "sequence_parallel_size", 1) > 1:
        return "tensor_parallel, sequence_parallel"
    kind = type(engine.checkpoint_engine).__name__
    return overridden(engine, "save_checkpoint") if kind == "TorchCheckpointEngine" else kind


def persistent_buffers(model: Any) -> list[Any]:
    layers = map(vars, model.modules())
    return [
        it
        for own in layers
        for key, it in own["_buffers"].items()
        if key not in own["_non_persistent_buffers_set"]
    ]


def is_distributed_tensor(model: Any) -> bool:
    return any(hasattr(parameter, "_local_tensor") for parameter in model.parameters())


def overridden(owner: object, *methods: str) -> str:
    """The first of these methods that the program has replaced: in a subclass, on the object or on the library's class."""
    for method in methods:
        function = inspect.getattr_static(owner, method, None)
        if function is not None and not _is_library(function):
            return f"{type(owner).__name__}.{method}"
    return ""


def library_method(owner: object, method: str) -> Callable[..., Any] | None:
    """The library's own version, bound to `owner`; None if it is out of reach."""
    for cls in type(owner).__mro__:
        if method in vars(cls) and _is_library(
            function := inspect.unwrap(vars(cls)[method], stop=_is_library)
        ):
            return MethodType(function, owner)
    return None


def _is_library(function: Any) -> bool:
    """By its globals, which `functools.wraps` does not copy. A decorator counts with what it wraps."""
    function = function.__func__ if isinstance(function, MethodType) else function
    package = getattr(function, "__globals__", {}).get("__name__", "").partition(".")[0]
    if hasattr(function, "__wrapped__"):
        return package in {*_LIBRARIES, "torch", "lightning_utilities", "ciuic_hook"} and _is_library(
            function.__wrapped__
        )
    return package in _LIBRARIES


def by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Those that are not the library's own, by the name of their class."""
    found: dict[str, Any] = {}
    for item in objects:
        name = type(item).__name__
        while name in found:
            name += "'"
        if type(item).__module__.partition(".")[0] not in FRAMEWORKS:
            found[name] = item
    return found
