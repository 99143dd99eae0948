"""The DeepSpeed engine: the NaN watch, and progress and checkpoints of a program that drives it itself."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from ciuic_hook._runtime.numerics import watch
from ciuic_hook._runtime.snapshots.capture import capturing
from ciuic_hook.adapters._torch import inside
from ciuic_hook.log import attempt
from ciuic_hook.patching import _wrap_all
from ciuic_hook.resume.entries import ENGINE, Entry, Kind, newest
from ciuic_hook.resume.job import Job, current_job, stop
from ciuic_hook.resume.matching import stable
from ciuic_hook.resume.protection import detach, stamps
from ciuic_hook.training import Training
from ciuic_progress import Phase

_FEATURE = "DeepSpeed progress"
_RECORDING = "recording DeepSpeed's checkpoints"
_TAKEOVER_CALLS = 256


class _Follower:
    """Follows the first engine that trains. Another one takes over once that has stood still for many calls.

    Between the engine's calls the phase is unknown.
    """

    def __init__(self) -> None:
        self._training: Training | None = None
        self._engine = 0  # its id: a reference would keep the model in memory
        self._passed_over = 0

    def trains(self, engine: Any, phase: Phase, loss: Any = None) -> None:
        holder = Training.holder
        if holder is not None and holder is not self._training:
            return
        if holder is not None and id(engine) != self._engine and self._passed_over < _TAKEOVER_CALLS:
            self._passed_over += 1
            return
        if holder is None or id(engine) != self._engine:
            self._training, self._engine = Training.open("deepspeed"), id(engine)
            if self._training is not None:
                self._training.begin(engine.global_steps)
        self._passed_over = 0
        if self._training is not None:
            self._training.mark(engine.global_steps, phase)
            self._training.report_tensor(loss)

    def returned(self, engine: Any, loss: Any = None) -> None:
        if self._training is not None and id(engine) == self._engine:
            self._training.report_tensor(loss)
            self._training.mark(engine.global_steps, Phase.UNKNOWN)
        else:
            self.enter(Phase.UNKNOWN)

    def enter(self, phase: Phase) -> None:
        if self._training is not None:
            self._training.enter(phase)

    def forward(self, engine: Any) -> None:
        self.enter(
            Phase.FORWARD if engine.training and sys.modules["torch"].is_grad_enabled() else Phase.EVALUATE
        )


class _Checkpoints:
    """Rank 0 reports. A checkpoint's path is `save_dir`, which `load_checkpoint` takes."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._loaded: set[str] = set()
        self._step = 0  # the highest that was loaded

    def created(self, engine: Any) -> None:
        if engine.global_rank == 0:
            self._job.report(self._entry(Kind.STARTED, serial=0))

    def loaded(self, engine: Any, result: Any) -> None:
        if engine.global_rank == 0 and result and result[0]:
            self._loaded.add(os.path.realpath(result[0]))
            self._step = max(self._step, engine.global_steps)
            if engine.global_steps:
                self._job.report(self._entry(Kind.STARTED, step=engine.global_steps))

    def before_save(self, engine: Any, save_dir: Any, tag: Any) -> tuple[str, str]:
        watch.run(watch.saving)
        folder = os.path.abspath(save_dir)
        path = os.path.join(folder, f"global_step{engine.global_steps}" if tag is None else str(tag))
        if engine.global_rank == 0:  # the others wait in the barrier that begins the save
            self._check_resumed(folder, engine.global_steps)
            self._job.report(self._entry(Kind.SAVING, folder=folder, path=path))
            detach(path, "_states.pt")
        return folder, path

    def saved(self, engine: Any, folder: str, path: str) -> None:
        if engine.global_rank != 0:
            return
        decoupled = getattr(engine.checkpoint_engine, "is_decoupled", bool)()  # still being written
        if decoupled:
            self._job.report(self._entry(Kind.STARTED, serial=1, reason="asynchronous"))
            return
        files = stamps(folder, [path, os.path.join(folder, "latest")])
        self._job.saved(
            self._entry(Kind.SAVED, folder=folder, path=folder, step=engine.global_steps, files=files)
        )

    def _check_resumed(self, folder: str, step: int) -> None:
        save = newest(self._job.entries(), Kind.SAVED, ENGINE)
        if save is None or save.at == self._job.at or not self._job.settings.protect:
            return
        files = {os.path.realpath(os.path.join(save.folder, name)) for name in save.files}
        behind = self._step < (save.step or 0) and not files & self._loaded
        if behind and _series(folder, step) == _series(save.folder, save.step):
            stop(self._job.refusal(Kind.BEHIND, save))

    def _entry(self, kind: Kind, **facts: Any) -> Entry:
        return self._job.entry(kind, training=ENGINE, framework=ENGINE, **facts)


def _series(folder: str, step: int | None) -> str:
    """The same for all checkpoints of one training, also if each has a `save_dir` named for its step."""
    parent, name = os.path.split(folder)
    return stable(os.path.join(parent, re.sub(rf"(?<!\d)0*{step}(?!\d)", "*", name)))


_follower = _Follower()
_checkpoints = cache(_Checkpoints)  # one for each job


def _record(method: Callable[..., Any], *arguments: Any) -> Any:
    """Unless Trainer or Lightning records the checkpoints, or the user's pattern says what they are."""
    job = attempt(_RECORDING, current_job)
    ours = job is not None and not job.depth and not job.settings.pattern
    return attempt(_RECORDING, method, _checkpoints(job), *arguments) if ours else None


@cache
def instrument(module: Any) -> None:
    arounds: dict[str, Callable[..., Any]] = {
        "__init__": _construct,
        "forward": _forward,
        "backward": _backward,
        "step": _step,
        "_take_model_step": _update,
        "save_checkpoint": _save,
        "load_checkpoint": _load,
    }
    _wrap_all(module.DeepSpeedEngine, arounds)


@cache
def instrument_pipeline(module: Any) -> None:
    _wrap_all(
        module.PipelineEngine, {"train_batch": _train_batch, "eval_batch": partial(_during, Phase.EVALUATE)}
    )


def _construct(original: Callable[..., None], engine: Any, /, *args: Any, **kwargs: Any) -> None:
    original(engine, *args, **kwargs)
    if getattr(engine, "basic_optimizer", None) is not None:  # a frozen reference model has none
        watch.run(watch.ignore, engine.basic_optimizer)
        watch.run(watch.add, engine)
    _record(_Checkpoints.created, engine)


def _update(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    inside.add("engine")
    try:
        result = original(engine, *args, **kwargs)
    finally:
        inside.discard("engine")
    watch.run(_updated, engine)
    return result


def _updated(engine: Any) -> None:
    overflow = (
        getattr(engine.optimizer, "overflow", False) is True
    )  # the norm is then that of the step before
    watch.norm(float("inf") if overflow else engine.get_global_grad_norm())
    watch.updated(engine)


def _forward(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.forward, engine)
    result = original(engine, *args, **kwargs)
    attempt(_FEATURE, _follower.enter, Phase.UNKNOWN)
    return result


def _backward(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.trains, engine, Phase.BACKWARD, args[0] if args else kwargs.get("loss"))
    return original(engine, *args, **kwargs)


def _step(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.trains, engine, Phase.OPTIMIZER)
    result = original(engine, *args, **kwargs)
    attempt(_FEATURE, _follower.returned, engine)
    return result


def _train_batch(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.trains, engine, Phase.FORWARD)
    loss = original(engine, *args, **kwargs)
    attempt(_FEATURE, _follower.returned, engine, loss)
    return loss


def _save(
    original: Callable[..., Any], engine: Any, /, save_dir: Any, tag: Any = None, *args: Any, **kwargs: Any
) -> Any:
    if capturing():
        return original(engine, save_dir, tag, *args, **kwargs)
    attempt(_FEATURE, _follower.enter, Phase.SAVE)
    place = _record(_Checkpoints.before_save, engine, save_dir, tag)
    result = original(engine, save_dir, tag, *args, **kwargs)  # ends with a barrier
    if place is not None:
        _record(_Checkpoints.saved, engine, *place)
    attempt(_FEATURE, _follower.enter, Phase.UNKNOWN)
    return result


def _load(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    result = _during(Phase.LOAD, original, engine, *args, **kwargs)
    _record(_Checkpoints.loaded, engine, result)
    return result


def _during(phase: Phase, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.enter, phase)
    result = original(*args, **kwargs)
    attempt(_FEATURE, _follower.enter, Phase.UNKNOWN)
    return result
