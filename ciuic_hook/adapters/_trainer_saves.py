"""Records a Trainer's checkpoints. One is complete when its `on_save` callbacks have returned on all ranks."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass
from typing import Any

from ciuic_hook.adapters._state.trainer import TrainerProgram
from ciuic_hook.adapters._state.weights import Checksums
from ciuic_hook.log import attempt
from ciuic_hook.resume._training import Training

FEATURE = "recording Trainer's saves"
CHECKING = "checking Trainer's weights"
_STATE = "trainer_state.json"
_EACH_STEP = {"on_step_begin", "on_step_end", "on_log"}
_RARE = {"on_epoch_begin", "on_epoch_end", "on_evaluate", "on_train_end"}


@dataclass
class _Save:
    step: int
    key: str
    checksums: Checksums
    written: bool = False
    inode: int = 0  # of its folder


class Saves:
    """Every rank makes the same calls. Without `usable`, Trainer could not resume from them."""

    def __init__(self, trainer: Any, training: Training, program: TrainerProgram, *, usable: bool) -> None:
        self._trainer, self._training, self._program, self._usable = trainer, training, program, usable
        self._shared = not trainer.args.save_on_each_node
        self._counts: Counter[int] = Counter()
        self._open: _Save | None = None

    def before_save(self) -> None:
        self.complete()
        step = self._trainer.state.global_step
        self._counts[step] += 1
        self._open = _Save(step, f"{step}/{self._counts[step]}", self._checksums())
        self._training.before_save(self._program.path(step), self._open.key)

    def after_save(self) -> None:
        if (save := self._open) is None or not self._usable:
            return
        path = self._program.path(save.step)
        save.written, save.inode = True, os.stat(path).st_ino if os.path.isdir(path) else 0
        if self._shared:
            self._training.written(path, save.step, save.key, save.checksums, needs=_STATE)

    def before_event(self, event: str) -> None:
        if event in {"on_step_begin", "on_train_end"}:  # a program's own call of the save has no `on_save`
            self.complete()
        if event in _EACH_STEP or event in _RARE:
            self._training.before_callbacks(None if event in _RARE else self._trainer.state.global_step)

    def after_event(self, event: str) -> None:
        if event == "on_save":
            self.complete()
        elif event in _EACH_STEP or event in _RARE:
            self._training.after_callbacks(None if event in _RARE else self._trainer.state.global_step)

    def complete(self) -> None:
        if (save := self._open) is None or not save.written:
            return
        self._open, path = None, _renamed(self._program.path(save.step), save.inode)
        self._program.saved(path)
        now = self._checksums()  # the program's save may have changed weights before it wrote them
        either = {name: sorted({*before, *now.get(name, ())}) for name, before in save.checksums.items()}
        if (source := self._training.callbacks_done(path, save.key, either)) is None:
            return
        if os.path.exists(os.path.join(path, _STATE)):
            self._training.saved(path, save.step, shared=self._shared, source=source)
        elif len(self._counts) == 1:
            self._training.cannot_resume("no_trainer_state")

    def _checksums(self) -> Checksums:
        return attempt(CHECKING, self._program.checksums) or {}


def _renamed(path: str, inode: int) -> str:
    """Where the folder is now, if a callback has given it another name."""
    if os.path.exists(path) or not os.path.isdir(parent := os.path.dirname(path)):
        return path
    with os.scandir(parent) as entries:
        return next((item.path for item in entries if item.inode() == inode), path)
