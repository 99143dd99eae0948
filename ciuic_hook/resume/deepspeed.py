"""Records and protects the checkpoints of a script that drives the DeepSpeed engine itself."""

from __future__ import annotations

import functools
import os
import re
from types import ModuleType
from typing import Any

from ciuic_hook._runtime.numerics import watch
from ciuic_hook.log import attempt
from ciuic_hook.resume.entries import ENGINE, Entry, Kind, newest
from ciuic_hook.resume.job import Job, stop
from ciuic_hook.resume.matching import stable
from ciuic_hook.resume.protection import detach, stamps

_FEATURE = "recording DeepSpeed's checkpoints"


def install(job: Job, module: ModuleType) -> None:
    if job.settings.pattern:  # the user has said what a checkpoint is
        return
    engine, checkpoints = module.DeepSpeedEngine, _Checkpoints(job)
    initialize, load, save = engine.__init__, engine.load_checkpoint, engine.save_checkpoint

    @functools.wraps(initialize)
    def initializing(self: Any, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        if not job.depth:  # under Trainer or Lightning, those record the checkpoints
            attempt(_FEATURE, checkpoints.created, self)

    @functools.wraps(load)
    def loading(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = load(self, *args, **kwargs)
        if not job.depth:
            attempt(_FEATURE, checkpoints.loaded, self, result)
        return result

    @functools.wraps(save)
    def saving(self: Any, save_dir: Any, tag: Any = None, *args: Any, **kwargs: Any) -> Any:
        path = None if job.depth else attempt(_FEATURE, checkpoints.before_save, self, save_dir, tag)
        result = save(self, save_dir, tag, *args, **kwargs)  # ends with a barrier
        if path is not None:
            attempt(_FEATURE, checkpoints.saved, self, *path)
        return result

    engine.__init__, engine.load_checkpoint, engine.save_checkpoint = initializing, loading, saving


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
