"""Any torch program: activity, the NaN monitor, and the guard against overwriting a checkpoint."""

from __future__ import annotations

import atexit
import io
import os
import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from ciuic_hook.adapters.common import loss as _loss
from ciuic_hook.adapters.common import program_saves
from ciuic_hook.adapters.common import steps as counting
from ciuic_hook.adapters.common.steps import Steps, steps
from ciuic_hook.adapters.keep.passed_phases import PassedPhases
from ciuic_hook.adapters.torch import phases, profiles
from ciuic_hook.resume.overwriting import _FEATURE as _GUARDING
from ciuic_hook.resume.overwriting import Guard
from ciuic_hook.resume.run_context import RunContext, current_context
from ciuic_hook.runtime import activity, batches, workers
from ciuic_hook.runtime.numerics import NanMonitor, watch
from ciuic_hook.runtime.patching import is_compiling, wrap, wrap_all
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.imports import after_import
from ciuic_hook.shared.log import attempt, guarded, note, outlives_run
from ciuic_hook.shared.measuring.stopwatch import FEATURE as _TIMING
from ciuic_hook.shared.measuring.stopwatch import saving, stopwatch
from ciuic_hook.shared.saves.ledger import DCP, Kind, newest
from ciuic_hook.shared.snapshots import capture
from ciuic_hook.shared.training.trials import MAY_DIVERGE
from ciuic_hook.this_process import at_each_start, before_use, current

_TARGETS = ("f", "filename", "checkpoint_id")
inside: set[str] = set()  # the wrapped calls that have not returned
_guard: Guard | None = None


@cache
def instrument(torch: Any) -> None:
    at_each_start(lambda: attempt(_GUARDING, _join_job))
    scaler = "amp.GradScaler" if hasattr(torch.amp, "GradScaler") else "cuda.amp.GradScaler"
    arounds: dict[str, Callable[..., Any]] = {
        "optim.Optimizer.__init__": _construct_optimizer,
        "utils.data.dataloader._BaseDataLoaderIter.__next__": _next_batch,
        "utils.data.dataloader._BaseDataLoaderIter._next_index": batches.next_index,
        "utils.data.dataloader._MultiProcessingDataLoaderIter.__init__": _start_workers,
        "nn.Module.eval": phases.evaluate,
        "autograd.backward": _backward,
        "nn.utils.clip_grad_norm_": _clip,
        f"{scaler}.scale": _scale,
        f"{scaler}.update": _update_scale,
        "profiler.profile.start": profiles.start,
        "profiler.profile.stop": profiles.stop,
        "autograd.profiler.profile.__enter__": profiles.start,
        "autograd.profiler.emit_nvtx.__enter__": profiles.start,
        "save": partial(_save, True, "save"),
    }
    job = attempt(_GUARDING, current_context)
    guards = _guard is not None and (_guard.protects or job.settings.pattern)  # or will, after a warm restart
    wrap_all(torch, {**arounds, "load": _load} if guards else arounds)
    # Also under the names by which they are pickled.
    torch.nn.utils.clip_grad.clip_grad_norm_ = torch.nn.utils.clip_grad_norm_
    torch.serialization.save, torch.serialization.load = torch.save, torch.load
    attempt(_TIMING, phases.instrument, torch)
    atexit.register(_at_exit)
    os.register_at_fork(after_in_child=_after_fork)
    after_import("torch._dynamo", activity.watch_compiler)
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(_after_optimizer_step)


def _join_job() -> None:
    global _guard  # noqa: PLW0603
    _guard = None
    if (job := current_context()) is None:
        return
    settings, restart = job.settings, newest(job.entries(), Kind.RESTART)
    chooses = not (settings.automatic or settings.pattern or job.at == (1, 1))
    watch.stops, watch.resumed = settings.stop_on_nan, chooses or bool(restart and restart.path)
    watch.trials_may_diverge = os.path.exists(os.path.join(job.mailbox, MAY_DIVERGE))
    watch.training = partial(_current_training, job)
    _guard = Guard(job)


def _current_training(job: RunContext) -> str:
    running = job.depth or (StepReporter.holder is not None and StepReporter.holder.framework == "loop")
    return job.starts[-1].training if running and job.starts else ""


def instrument_saver(module: Any) -> None:
    """safetensors, and torch's distributed checkpoints."""
    for name in ("save_file", "save", "async_save"):
        if hasattr(module, name):
            wrap(module, name, partial(_save, False, name))


def instrument_scaler(module: Any) -> None:
    wrap_all(module.ShardedGradScaler, {"scale": _scale, "update": _update_scale})


def _construct_optimizer(original: Callable[..., None], optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
    original(optimizer, *args, **kwargs)
    watch.run(watch.add, optimizer)
    activity.optimizer_created()


def _next_batch(original: Callable[..., Any], iterator: Any, /) -> Any:
    batch = phases.read(iterator, getattr(iterator, "_dataset", None), batches.next_batch, original, iterator)
    activity.tick()
    return batch


def _start_workers(original: Callable[..., None], iterator: Any, /, loader: Any) -> None:
    phases.read(iterator, loader.dataset, workers.construct, original, iterator, loader)


def _after_optimizer_step(optimizer: Any, *_: object) -> None:
    if not (is_compiling() or outlives_run()):
        # ZeRO steps its optimizer once for each part of the weights.
        counts = "engine" not in inside and guarded(counting.FEATURE, _begin_count, optimizer)
        watch.run_in_hook(watch.ignore if "engine" in inside else watch.updated, optimizer)
        if counts:
            guarded(counting.FEATURE, steps.advance)
        activity.optimizer_stepped()
        if (followed := batches.Batches.active) is not None:
            guarded(batches.FEATURE, followed.updated)
        if inside.isdisjoint(("engine", "backward")):
            guarded(_TIMING, phases.tracker.updated, optimizer)


def _begin_count(optimizer: Any) -> bool:
    """The NaN monitor numbers the update by the step in the progress record, so that advances after it."""
    observer = program_saves.observer(DCP)
    if counts := observer is not None and steps.counts(optimizer):
        guarded(program_saves.FEATURE, observer.stepped, optimizer)
        steps.show()
    return counts


def _backward(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    loss: Any = args[0] if args else kwargs.get("tensors")
    several = isinstance(loss, (list, tuple)) and len(loss)
    if "backward" in inside:  # activation checkpointing
        hook = guarded(_TIMING, phases.tracker.await_end, loss[0] if several else loss)
        try:
            return original(*args, **kwargs)
        finally:
            guarded(_TIMING, phases.tracker.inner_done, hook)
    loss = loss[0] if several == 1 else loss
    inside.add("backward")
    hook = guarded(_TIMING, phases.tracker.backward, loss)
    try:
        original(*args, **kwargs)
    finally:
        inside.discard("backward")
        guarded(_TIMING, phases.tracker.backward_done, hook)
    watch.run_in_hook(watch.backward, loss)
    guarded(_loss.FEATURE, _loss.note, loss)
    guarded(counting.FEATURE, steps.backward, loss)
    return None


def _clip(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    norm = original(*args, **kwargs)
    watch.run(watch.norm, norm)
    return norm


def _scale(original: Callable[..., Any], scaler: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(counting.FEATURE, steps.loss, loss := args[0] if args else kwargs.get("outputs"))
    attempt(_loss.FEATURE, _loss.scaling, loss)
    return original(scaler, *args, **kwargs)


def _update_scale(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    watch.run(watch.step_over)
    if attempt(counting.FEATURE, _begin_count, None):
        attempt(counting.FEATURE, steps.advance)
    return original(*args, **kwargs)


def _save(guarded: bool, function: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    target = args[1] if len(args) > 1 else next((kwargs[name] for name in _TARGETS if name in kwargs), None)
    if isinstance(target, io.BytesIO):  # as for every tensor that is pickled
        return original(*args, **kwargs)
    if capture.capturing():
        return None if capture.intercept(function, target, args, kwargs) else original(*args, **kwargs)
    if PassedPhases.active is not None and PassedPhases.active.protects(target):
        note(f"{target} stays as it is: this code had already run before the resume")
        return None
    before_use()
    guard = _guard if guarded else None
    watch.run(watch.saving)
    if guard is not None:
        attempt(_GUARDING, guard.saving, target)
    with saving():
        result = original(*args, **kwargs)
    if guard is not None:
        attempt(_GUARDING, guard.saved, target, program_saves.nested())
    watch.run(_saved, target)
    if not program_saves.nested():
        program_saves.tell(DCP, program_saves.Observer.saved_otherwise)
    return result


def _load(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    before_use()
    if _guard is not None and _guard.protects:
        attempt(_GUARDING, _guard.loading, args[0] if args else kwargs.get("f"))
    return original(*args, **kwargs)


def _saved(target: Any) -> None:
    name = target if isinstance(target, (str, os.PathLike)) else getattr(target, "name", "")
    path = os.fspath(name) if isinstance(name, (str, os.PathLike)) else ""
    distributed = os.path.isdir(path)
    watch.saved(os.path.join(path, ".metadata") if distributed else path, distributed)


def _at_exit() -> None:
    attempt(profiles.FEATURE, profiles.profiler.end)
    attempt(_TIMING, stopwatch.write)
    if activity.counted and (rank := current()) is not None:
        attempt(counting.FEATURE, lambda: rank.update(**activity.counted))
    if not hasattr(sys, "last_value"):  # an exception says more, and may have left the device unusable
        watch.run(watch.finish, True)


def _after_fork() -> None:
    """A child cannot use its parent's device, and trains only with optimizers that it steps itself."""
    kept = watch.stops, watch.trials_may_diverge, watch.resumed, watch.training
    NanMonitor.__init__(watch)
    Steps.__init__(steps)
    watch.stops, watch.trials_may_diverge, watch.resumed, watch.training = kept
