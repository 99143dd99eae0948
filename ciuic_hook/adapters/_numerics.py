"""Shows the NaN watch every backward pass, gradient norm, update and save of a torch program."""

from __future__ import annotations

import atexit
import io
import os
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook._runtime.numerics import Watch, watch
from ciuic_hook.patching import is_compiling, wrap

_TARGETS = ("f", "filename", "checkpoint_id")
_inside: set[str] = set()  # the wrapped calls that have not returned


def instrument(torch: Any) -> None:
    wrap(torch.optim.Optimizer, "__init__", _construct_optimizer)
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(_after_optimizer_step)
    wrap(torch.autograd, "backward", _backward)
    # Each also under the name by which it is pickled.
    wrap(torch.nn.utils, "clip_grad_norm_", _clip)
    torch.nn.utils.clip_grad.clip_grad_norm_ = torch.nn.utils.clip_grad_norm_
    wrap(torch, "save", _save)
    torch.serialization.save = torch.save
    wrap(getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler, "update", _update_scale)
    atexit.register(_at_exit)
    os.register_at_fork(after_in_child=_after_fork)


def instrument_saver(module: Any) -> None:
    """safetensors, and torch's distributed checkpoints."""
    for name in ("save_file", "save", "async_save"):
        if hasattr(module, name):
            wrap(module, name, _save)


def instrument_deepspeed(module: Any) -> None:
    wrap(module.DeepSpeedEngine, "__init__", _construct_engine)
    wrap(module.DeepSpeedEngine, "_take_model_step", _engine_step)


def _construct_optimizer(original: Callable[..., None], optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
    original(optimizer, *args, **kwargs)
    watch.run(watch.add, optimizer)


def _after_optimizer_step(optimizer: Any, *_: object) -> None:
    if not is_compiling():
        # ZeRO steps its optimizer once for each part of the weights.
        watch.run(watch.ignore if "engine" in _inside else watch.updated, optimizer)


def _backward(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if "backward" in _inside:  # activation checkpointing
        return original(*args, **kwargs)
    _inside.add("backward")
    try:
        original(*args, **kwargs)
    finally:
        _inside.discard("backward")
    loss = args[0] if args else kwargs.get("tensors")
    watch.run(watch.backward, loss[0] if isinstance(loss, (list, tuple)) and len(loss) == 1 else loss)
    return None


def _clip(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    norm = original(*args, **kwargs)
    watch.run(watch.norm, norm)
    return norm


def _update_scale(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    watch.run(watch.step_over)
    return original(*args, **kwargs)


def _save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    target = args[1] if len(args) > 1 else next((kwargs[name] for name in _TARGETS if name in kwargs), None)
    if isinstance(target, io.BytesIO):  # as for every tensor that is pickled
        return original(*args, **kwargs)
    watch.run(watch.saving)
    result = original(*args, **kwargs)
    watch.run(_saved, target)
    return result


def _saved(target: Any) -> None:
    name = target if isinstance(target, (str, os.PathLike)) else getattr(target, "name", "")
    path = os.fspath(name) if isinstance(name, (str, os.PathLike)) else ""
    distributed = os.path.isdir(path)
    watch.saved(os.path.join(path, ".metadata") if distributed else path, distributed)


def _construct_engine(original: Callable[..., None], engine: Any, /, *args: Any, **kwargs: Any) -> None:
    original(engine, *args, **kwargs)
    if getattr(engine, "basic_optimizer", None) is not None:  # a frozen reference model has none
        watch.run(watch.ignore, engine.basic_optimizer)
        watch.run(watch.add, engine)


def _engine_step(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    _inside.add("engine")
    try:
        result = original(engine, *args, **kwargs)
    finally:
        _inside.discard("engine")
    watch.run(_engine_updated, engine)
    return result


def _engine_updated(engine: Any) -> None:
    overflow = (
        getattr(engine.optimizer, "overflow", False) is True
    )  # the norm is then that of the step before
    watch.norm(float("inf") if overflow else engine.get_global_grad_norm())
    watch.updated(engine)


def _at_exit() -> None:
    if not hasattr(sys, "last_value"):  # an exception says more, and may have left the device unusable
        watch.run(watch.finish)


def _after_fork() -> None:
    """A child cannot use its parent's device, and trains only with optimizers that it steps itself."""
    stops, resumed = watch.stops, watch.resumed
    Watch.__init__(watch)
    watch.stops, watch.resumed = stops, resumed
