"""Records a Trainer's checkpoints. One is complete when its `on_save` callbacks have returned on all ranks."""

from __future__ import annotations

import contextlib
import glob
import os
import re
import shutil
import sys
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from ciuic_hook.adapters.common.weights import SUPPLEMENT
from ciuic_hook.adapters.hugging_face.loads import has_optimizer
from ciuic_hook.adapters.hugging_face.snapshots import stops_early
from ciuic_hook.adapters.hugging_face.state import BESIDE, TrainerStateAdapter
from ciuic_hook.resume.saves import SaveRecorder
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.saves.access import make_private
from ciuic_hook.shared.saves.protection import files_under
from ciuic_hook.shared.saves.space import PLAN
from ciuic_hook.shared.snapshots.capture import replaced
from ciuic_hook.shared.snapshots.names import WEIGHTS_ONLY

FEATURE = "recording Trainer's saves"
_STATE = "trainer_state.json"
_PLANNING = "reading the settings of saves"
_REQUESTED = "completing a save on request"
_TRAINING_STATE = re.compile(r"optimizer|scheduler|scaler|rng_state|global_step|latest|trainer_state|ciuic-")
_EACH_STEP = {"on_step_begin", "on_step_end", "on_log"}
_RARE = {"on_epoch_begin", "on_epoch_end", "on_evaluate", "on_train_end"}


class _RequestedSave:
    """Training must continue from a save on request, although the program may save only to export its model.

    So it gets the trained parameters that it would lack, and keeps the training state that callbacks delete.
    """

    def __init__(self, program: TrainerStateAdapter, path: str) -> None:
        self._path, self._aside = path, os.path.join(os.path.dirname(path), ".ciuic-request")
        shutil.rmtree(self._aside, ignore_errors=True)
        make_private(self._aside)
        program.save_supplement(self._aside)  # first: the program's save may cast the model

    def before_callbacks(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.rename(os.path.join(self._aside, SUPPLEMENT), os.path.join(self._path, SUPPLEMENT))
        _link_missing(self._path, self._aside, everything=True)

    def after_callbacks(self, path: str) -> None:
        _link_missing(self._aside, path, everything=not os.path.exists(path))
        shutil.rmtree(self._aside, ignore_errors=True)


@dataclass
class _Save:
    step: int
    key: str
    whole: bool
    source: dict[str, Any] = field(default_factory=dict)
    beside: set[str] = field(default_factory=set)  # on rank 0: the output folder before the callbacks
    written: bool = False
    folder: int | None = None  # on rank 0, a descriptor that follows it if it is moved
    requested: _RequestedSave | None = None


class Saves:
    """Tracks a Trainer's saves, at most one at a time. Every rank makes the same calls.

    Without `usable`, Trainer could not resume from them.
    `automatic`: a resume is ciuic's, and makes what was left of the call that saved.
    """

    def __init__(
        self,
        trainer: Any,
        recorder: SaveRecorder,
        program: TrainerStateAdapter,
        *,
        size: int,
        usable: bool,
        automatic: bool,
    ) -> None:
        self._trainer, self._recorder, self._program, self._usable = trainer, recorder, program, usable
        self._shared = not trainer.args.save_on_each_node
        self._counts: Counter[int] = Counter()
        self._open: _Save | None = None
        self._step = -1  # of the last complete one
        self._size, self._automatic, self._has_call = size, automatic, False
        self._unconfirmed: tuple[str, int, dict[str, Any]] | None = None  # others may still write

    def before_save(self, requested: bool) -> None:
        self.complete()
        self._unconfirmed = None
        step = self._trainer.state.global_step
        self._counts[step] += 1
        self._open = _Save(step, f"{step}/{self._counts[step]}", requested)
        self._recorder.before_save(self._program.path(step), self._open.key)
        if requested and self._program.first and self._usable:
            self._open.requested = attempt(
                _REQUESTED, _RequestedSave, self._program, self._program.path(step)
            )

    def after_save(self) -> None:
        if (save := self._open) is None or not self._usable:
            return
        path = self._program.path(save.step)
        save.written, self._has_call = True, bool(call := self._program.call)
        if call:  # by the evaluation; any other stop may be meant only for this job
            call["stopped"] = not call["stops"] and stops_early(self._trainer)
        if save.requested is not None:
            attempt(_REQUESTED, save.requested.before_callbacks)
        if self._program.first and os.path.isdir(path):
            save.folder, save.beside = os.open(path, os.O_RDONLY), _beside(path)
        save.source = self._recorder.record(path, save.step, whole=save.whole)
        if self._shared:
            # Each rank replaces its record after the program's callbacks, so those of several may disagree.
            repeats = self._program.can_repeat and self._size == 1
            counts = repeats or save.whole or not self._program.saves_more()
            self._recorder.written(path, save.step, save.key, save.source, needs=_STATE, counts=counts)

    def before_event(self, event: str) -> None:
        if event in {"on_step_begin", "on_train_end"}:  # a program's own call of the save has no `on_save`
            self.complete()
        if event in _EACH_STEP or event in _RARE:
            self._recorder.before_callbacks(None if event in _RARE else self._trainer.state.global_step)

    def after_event(self, event: str) -> None:
        state = self._trainer.state
        skipped = event == "on_epoch_end" and not (self._automatic and self._has_call)  # by a resume
        if skipped and self._step == state.global_step and not state.epoch % 1:
            with replaced(self._program, after_callbacks=True):
                self._recorder.record(self._program.checkpoint, self._step)
        if event == "on_step_end" and self._unconfirmed and state.global_step > self._step:
            self._confirm(*self._unconfirmed)
        if event == "on_save":
            with replaced(self._program, after_callbacks=True):
                self.complete()
        elif event in _EACH_STEP or event in _RARE:
            self._recorder.after_callbacks(None if event in _RARE else self._trainer.state.global_step)

    def complete(self) -> None:
        if (save := self._open) is None or not save.written:
            return
        self._open, path = None, _moved(self._program.path(save.step), save.folder)
        if save.requested is not None:
            attempt(_REQUESTED, save.requested.after_callbacks, path)
        self._program.checkpoint, self._step = path, save.step
        self._program.writes_beside = save.source[BESIDE] = bool(save.beside and _beside(path) - save.beside)
        if not save.whole and (self._program.saves_more() or path != self._program.path(save.step)):
            self._recorder.record(path, save.step)
        if (found := self._recorder.callbacks_done(path, save.key, save.source)) is not None:
            self._report(found[0], save.step, found[1])
        elif self._recorder.reports_alone:
            self._unconfirmed = path, save.step, save.source

    def _confirm(self, path: str, step: int, source: dict[str, Any]) -> None:
        """A rank takes part in the next step's collectives only after its save. On a GPU they end asynchronously."""
        self._unconfirmed = None
        if (cuda := sys.modules["torch"].cuda).is_initialized():
            cuda.synchronize()
        self._report(path, step, source)

    def _report(self, path: str, step: int, source: dict[str, Any]) -> None:
        if os.path.exists(os.path.join(path, _STATE)):
            source.update({} if has_optimizer(path) else {WEIGHTS_ONLY: True})
            source.update(attempt(_PLANNING, _plan, self._trainer, os.path.dirname(path)) or {})
            self._recorder.saved(path, step, shared=self._shared, source=source)
        elif len(self._counts) == 1:
            self._recorder.cannot_resume("no_trainer_state")


def _plan(trainer: Any, folder: str) -> dict[str, Any]:
    args, state = trainer.args, trainer.state
    every = state.save_steps if args.save_strategy == "steps" else 0
    if args.save_strategy == "epoch" and state.epoch:
        every = round(state.global_step / state.epoch)
    held, limit = (
        len(glob.glob(os.path.join(glob.escape(folder), "checkpoint-*"))),
        args.save_total_limit or 0,
    )
    last = state.global_step if args.save_strategy == "no" else None
    return {PLAN: [int(every), last, limit - held if limit > 0 else None if every else 0]}


def _beside(path: str) -> set[str]:
    folder = os.path.dirname(path)
    return {name for name in os.listdir(folder) if name[0] != "."} if os.path.isdir(folder) else set()


def _moved(path: str, descriptor: int | None) -> str:
    """Where the folder is now, if a callback has moved it within its file system. Closes the descriptor."""
    if descriptor is None:
        return path
    now = os.readlink(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)
    return now if os.path.isdir(now) and not os.path.exists(path) else path


def _link_missing(source: str, target: str, *, everything: bool) -> None:
    for name in [os.path.relpath(file, source) for file in files_under(source)]:
        if everything or _TRAINING_STATE.match(name):
            with contextlib.suppress(OSError):  # it is there, or the file system has no links
                os.makedirs(os.path.dirname(os.path.join(target, name)), exist_ok=True)
                os.link(os.path.join(source, name), os.path.join(target, name))
