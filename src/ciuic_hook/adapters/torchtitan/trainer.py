"""Progress, snapshots and checked resumes for torchtitan's Trainer with its DCP checkpoint manager."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

from ciuic_hook.adapters.common import program_saves, settings
from ciuic_hook.adapters.common.identity import of_torchtitan
from ciuic_hook.adapters.torchtitan.state import TorchtitanStateAdapter
from ciuic_hook.resume.checking import FEATURE as _CHECKING
from ciuic_hook.resume.checking import STEPS
from ciuic_hook.resume.coordinator import ResumeCoordinator
from ciuic_hook.resume.run_context import RunContext, current_context, in_framework
from ciuic_hook.resume.selection import choose
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.patching import wrap
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.saves.ledger import Kind, of_kind
from ciuic_hook.shared.snapshots.capture import replaced
from ciuic_hook.shared.snapshots.schedule import Boundary, following
from ciuic_hook.shared.training.global_generators import set_random_state

_NAME = "torchtitan"
_FEATURE, _RESUMING, _SAVES = "torchtitan's progress", "resuming torchtitan", "recording torchtitan's saves"


@functools.cache
def instrument(module: Any) -> None:
    settings.instrument(module)
    if hasattr(module.Trainer, "train"):
        wrap(module.Trainer, "train", _train)


def _train(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    job = attempt(_RESUMING, current_context)
    call = (
        job
        and attempt(_RESUMING, _is_supported, trainer)
        and attempt(_RESUMING, TorchtitanSession, job, trainer)
    )
    with call.running() if call else contextlib.nullcontext():
        return original(trainer, *args, **kwargs)


def _is_supported(trainer: Any) -> bool:
    """With any other manager or a remote folder, its saves are only observed."""
    manager = getattr(getattr(trainer, "engine", None), "checkpointer", None)
    if type(manager).__module__ != "torchtitan.components.checkpointer.dcp":
        return False
    return not (manager.load_only or "://" in manager.folder)  # type: ignore[union-attr]


class TorchtitanSession:
    """Resumes one torchtitan training. ciuic only chooses the checkpoint; torchtitan's own code loads and saves."""

    def __init__(self, job: RunContext, trainer: Any) -> None:
        self._job, self._trainer, self._engine = job, trainer, trainer.engine
        self._manager, self._program = trainer.engine.checkpointer, TorchtitanStateAdapter(trainer)
        folder, (rank, size) = self._program.folder, program_saves.place()
        self._first, ranks = rank == 0, job.next_ranks(rank, size)
        decision = choose(
            job,
            ranks,
            job.entry(Kind.STARTED, framework=_NAME, folder=folder, signature=_NAME),
            lambda: self._program.path(step) if (step := self._own_choice()) > 0 else None,
            lambda: of_torchtitan(trainer, folder, size),
        )
        self._training = ResumeCoordinator(job, ranks, decision, self._program)
        self._snapshots, self._checker = self._training.snapshots, self._training.checker
        self._progress: StepReporter | None = None
        self._start, self._recorded = 0, threading.Event()
        self._recorded.set()

    @property
    def _step(self) -> int:
        return int(self._engine.num_completed_steps)

    def _own_choice(self) -> int:
        step = self._trainer.config.checkpointer.load_step
        return int(self._manager._find_load_step() if step == -1 else step)  # noqa: SLF001

    def _is_export(self, step: int) -> bool:
        return bool(step == self._trainer.config.training.steps and self._manager.last_save_model_only)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        trainer, engine = self._trainer, self._engine
        arounds: list[tuple[Any, str, Callable[..., Any]]] = [
            (engine, "load_checkpoint", self._load),
            (engine, "forward_backward", self._forward_backward),
            (trainer, "train_step", self._train_step),
            (trainer.metrics_processor, "log", self._log),
            (self._manager, "dcp_save", self._save),
            (getattr(trainer, "validator", None), "validate", self._validate),
        ]
        with contextlib.ExitStack() as scope:
            scope.enter_context(in_framework(self._job))
            for owner, name, around in arounds:
                if hasattr(owner, name):
                    scope.enter_context(
                        replaced(owner, **{name: functools.partial(around, getattr(owner, name))})
                    )
            try:
                yield
                watch.run(watch.finish)
                attempt(_RESUMING, self._checker.forget_steps)
                attempt(_RESUMING, self._training.saves.finished, self._step)
            finally:
                for item in (self._snapshots, self._progress):
                    if item is not None:
                        attempt("closing a training", item.close)

    def _choice(self) -> tuple[str, int] | None:
        """None leaves it to torchtitan, also if somebody has put a newer checkpoint into its folder."""
        snapshot, save = self._training.snapshot, self._training.decision.save
        if snapshot:
            return snapshot.path, snapshot.step
        if save is None or save.step is None or not self._job.settings.automatic:
            return None
        own, known = self._own_choice(), {item.path for item in of_kind(self._job.entries(), Kind.SAVED)}
        newer = own > save.step and self._program.path(own) not in known and not self._is_export(own)
        return None if newer else (save.path, save.step)

    def _load(self, original: Callable[[], Any]) -> Any:
        attempt(_CHECKING, self._checker.before_load)
        if choice := attempt(_RESUMING, self._choice):
            with replaced(self._manager, folder=os.path.dirname(choice[0])):
                result = self._manager.load(step=choice[1])
        else:
            result = original()
        step = self._start = self._step
        self._training.loaded(step)
        attempt(_CHECKING, self._checker.begin, step)
        if random := self._checker.private.get("random"):
            attempt(_RESUMING, set_random_state, random)
        attempt(_RESUMING, self._training.began, step)
        if progress := attempt(_FEATURE, StepReporter.open, _NAME):
            self._progress = progress
            attempt(_FEATURE, progress.begin, step, self._trainer.config.training.steps)
        return result

    def _train_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """A snapshot follows the save and the validation of the step before, and precedes a step that has them."""
        if self._snapshots is not None and self._step > self._start:
            ahead = attempt(_RESUMING, self._following, self._step + 1) or Boundary.PLAIN
            saved = Boundary.PLAIN if self._step % self._manager.interval else Boundary.SAVED
            self._snapshots.between_steps(self._step, saved | ahead)
        self._mark(Phase.FORWARD)
        result = original(*args, **kwargs)
        self._mark(Phase.UNKNOWN)
        return result

    def _following(self, step: int) -> Boundary:
        validator = getattr(self._trainer, "validator", None)
        return following(
            save=not step % self._manager.interval,
            evaluation=validator is not None and validator.should_validate(step),
            end=step == self._trainer.config.training.steps,
        )

    def _forward_backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        step = self._step + 1
        attempt(STEPS, lambda: self._checker.note_batch(step, kwargs["microbatch_groups"][0][0].labels))
        result = original(*args, **kwargs)
        attempt(STEPS, lambda: self._checker.note_loss(step, result.loss))
        return result

    def _log(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """It gets the step, and then the mean loss of all ranks."""
        if self._progress is not None and self._engine.pp_has_last_stage and args[1:]:
            attempt(_FEATURE, self._progress.report, args[1], args[0])
        return original(*args, **kwargs)

    def _validate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._mark(Phase.EVALUATE)
        result = original(*args, **kwargs)
        self._mark(Phase.UNKNOWN)
        return result

    def _save(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        step, training = self._step, self._training
        path, resumable = self._program.path(step), not self._is_export(step)
        self._mark(Phase.SAVE)
        self._recorded.wait()  # the manager has waited for the save itself
        if resumable:
            attempt(_SAVES, training.saves.before_save, path, str(step))
        result = original(*args, **kwargs)
        source = attempt(_SAVES, training.saves.record, path, step) if resumable else None
        self._mark(Phase.UNKNOWN)
        if resumable and self._first:
            attempt(_SAVES, self._report, getattr(result, "upload_completion", result), path, step, source)
        return result

    def _report(self, result: Any, path: str, step: int, source: dict[str, Any] | None) -> None:
        """An asynchronous save counts once it is written."""

        def done(future: Future[Any] | None) -> None:
            if future is None or not (future.cancelled() or future.exception()):
                attempt(_SAVES, lambda: self._training.saves.saved(path, step, source=source))
            self._recorded.set()

        if isinstance(result, Future):
            self._recorded.clear()
            result.add_done_callback(done)
        else:
            done(None)

    def _mark(self, phase: Phase) -> None:
        if self._progress is not None:
            self._progress.mark(self._step, phase)
