"""Follows rank 0's loss under Trainer, Lightning and `keep`, and keeps the last checkpoint before a jump."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.resume.run_context import RunContext, current_context
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.measuring.loss_level import LossLevel
from ciuic_hook.shared.measuring.readback import Readback, capturing, scalar
from ciuic_hook.shared.progress import step_on
from ciuic_hook.shared.saves.ledger import (
    BEFORE_JUMP,
    Kind,
    LedgerEntry,
    newest,
    trusted_saves,
    written_folders,
)
from ciuic_hook.shared.saves.protection import damaged, size_of
from ciuic_hook.shared.saves.space import free_space

FEATURE = "watching for a jump of the loss"
_unscaled: list[Any] = []  # the loss of the coming backward pass
_current: tuple[StepReporter | None, _Jumps | None] = (None, None)


def scaling(loss: Any) -> None:
    _unscaled[:] = [scalar(loss)]


def note(loss: Any, reported: bool = False) -> None:
    """The loss of a backward pass, or one that the program reports, which then replaces those."""
    global _current  # noqa: PLW0603
    loss, holder = _unscaled.pop() if _unscaled and not reported else loss, StepReporter.holder
    if holder is None or holder.rank is not this_process.current() or watch.paused() or capturing():
        return
    if holder is not _current[0]:
        job, training = current_context(), watch.training()
        watches = job and training and job.settings.jumps and not holder.rank.record.rank
        _current = (holder, _Jumps(job, training) if job and watches else None)
    if _current[1] is not None:
        _current[1].note(step_on(holder.rank.page) + 1, loss, reported)


class _Jumps:
    """Detects loss jumps in one training and protects the last checkpoint before one. Never waits for a device."""

    def __init__(self, job: RunContext, training: str) -> None:
        self._job, self._training, self._reads = job, training, Readback()
        known = newest(job.entries(), Kind.JUMPED, training)
        self._level = LossLevel(**known.source) if known else LossLevel()
        self._step, self._loss, self._rate = 0, 0.0, 0.0
        self._updates: tuple[int, list[int]] = (0, [])
        self._reported = self._adversarial = False
        self._held: LedgerEntry | None = None
        job.on_report = lambda entry: attempt(FEATURE, self._on_report, entry)
        if not self._level.high:
            self._release()

    def note(self, step: int, loss: Any, reported: bool) -> None:
        self._reads.poll()
        updates, rate = watch.updates_and_rate()
        if not reported:  # optimizers that take turns within a step, as in a GAN, have no common goal
            self._adversarial |= len(updates) > 1 and step == self._updates[0] and updates != self._updates[1]
            self._updates = (step, updates)
        elif not self._reported and not self._level.high:
            self._level = LossLevel()
        self._reported |= reported
        if self._adversarial or reported != self._reported:
            return
        take = partial(self._take, step, rate, reported)
        if isinstance(loss, (int, float)):
            self._reads.add(None, lambda _: take(loss))
        elif (tensor := scalar(loss)) is not None:
            self._reads.add(tensor, take)

    def _take(self, step: int, rate: float, reported: bool, loss: float) -> None:
        if step != self._step:
            self._end_step()
        self._step, self._rate, self._loss = step, rate, loss + (0 if reported else self._loss)

    def _end_step(self) -> None:
        step, loss, self._step, self._loss = self._step, self._loss, 0, 0.0
        if step and self._level.add(step, loss, self._rate):
            save = self._hold() if self._level.high else None
            kept = self._job.protection.kept_path(save) if save else ""
            facts = {"step": save and save.step, "kept": kept, "source": self._level.facts()}
            self._job.report(self._job.entry(Kind.JUMPED, training=self._training, **facts))
        if self._held and not self._level.since:
            self._release()

    def _on_report(self, entry: LedgerEntry) -> None:
        """A save may remove the one before it, so that is kept as soon as the loss rises."""
        if entry.training == self._training and entry.kind in {Kind.SAVING, Kind.FINISHED, Kind.LEFT}:
            self._reads.poll()
            self._end_step()
            if entry.kind is Kind.SAVING and self._level.since and not self._level.high:
                self._hold()
            elif self._held and not self._level.high:
                self._release()

    def _hold(self) -> LedgerEntry | None:
        """The update just before the first high loss may have done the damage, so its save is the last choice."""
        job, last = self._job, self._level.since - 1
        saves = [
            it for it in trusted_saves(job.entries(), self._training) if it.files and (it.step or 0) <= last
        ]
        saves.sort(key=lambda it: (it.step != last, it.name), reverse=True)
        for save in saves if job.settings.protect else ():
            source = job.protection.find(save)
            if self._held is None and not damaged(save, source):
                with contextlib.suppress(OSError):  # the alert then says that none is kept
                    if free_space(save.folder) >= 2 * size_of(save):  # or it would take a later save's room
                        held = replace(save, training=save.training + BEFORE_JUMP)
                        job.protection.keep(held, link=True, source=source)
                        self._held = held
        return self._held

    def _release(self) -> None:
        self._held, folders = None, written_folders(self._job.entries(), self._training)
        self._job.protection.release(self._training + BEFORE_JUMP, folders)
