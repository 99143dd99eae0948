"""Progress, saving on request and resuming for Lightning, under both of its package names.

The hook listens beside the callbacks instead of being one, so the program sees and saves nothing of it.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import math
import os
import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

from ciuic_hook.adapters.common.identity import is_search, of_lightning
from ciuic_hook.adapters.common.trackers import continue_lightning, keep_rows
from ciuic_hook.adapters.common.weights import SUPPLEMENT
from ciuic_hook.adapters.lightning.searches import keep_rates, pending_resume, record_search
from ciuic_hook.adapters.lightning.state import PREFIX, LightningStateAdapter, add_supplement, checkpoint_path
from ciuic_hook.resume.checking import FEATURE as _CHECKING
from ciuic_hook.resume.checking import STEPS
from ciuic_hook.resume.claiming import SEARCH
from ciuic_hook.resume.coordinator import ResumeCoordinator
from ciuic_hook.resume.run_context import RunContext, current_context, in_framework
from ciuic_hook.resume.selection import choose
from ciuic_hook.runtime import saving
from ciuic_hook.runtime.batches import FEATURE as _BATCHES
from ciuic_hook.runtime.numerics import Ending, watch
from ciuic_hook.runtime.patching import wrap_all
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.saves.ledger import Kind
from ciuic_hook.shared.saves.space import PLAN
from ciuic_hook.shared.snapshots.capture import replaced
from ciuic_hook.shared.snapshots.schedule import Boundary, following
from ciuic_hook.shared.training.global_generators import random_state, set_random_state
from ciuic_hook.snapshots.taker import FEATURE as _SNAPSHOTS

_FEATURE = "Lightning progress"
_RESUMING = "resuming Lightning"
_TEMPORARY = (".lr_find", ".scale_batch_size")  # the Tuner's snapshots
_SEARCHES = "following Lightning's searches"
_SAVES = "recording Lightning's saves"
_EACH_STEP = {"on_train_batch_start", "on_train_batch_end"}
_RARE = {"on_train_epoch_start", "on_train_epoch_end", "on_validation_end", "on_train_end", "on_fit_end"}
_fits: dict[int, _Fit] = {}  # by the id of the trainer
# The phase while the callbacks of an event run, and afterwards. They may evaluate or upload where it is unknown.
_PHASES = {
    "on_train_epoch_start": (Phase.UNKNOWN, Phase.DATA),
    "on_train_batch_start": (None, Phase.FORWARD),
    "on_before_backward": (None, Phase.BACKWARD),
    "on_before_optimizer_step": (None, Phase.OPTIMIZER),
    "on_train_batch_end": (Phase.UNKNOWN, Phase.DATA),
    "on_validation_start": (Phase.EVALUATE, None),
    "on_validation_batch_end": (Phase.EVALUATE, None),
    "on_validation_end": (Phase.UNKNOWN, None),
    "on_train_epoch_end": (Phase.UNKNOWN, None),
    "on_train_end": (Phase.EXIT, None),
}


class _Listener:
    """Follows the events of one call of `fit`."""

    active: _Listener | None = None

    def __init__(self, progress: StepReporter, trainer: Any) -> None:
        self.progress, self.trainer, self.step = progress, trainer, 0
        self.request: saving.SaveRequest | None = None
        self.leaving = self.searching = self._has_stepped = False
        self._ending = Ending()

    @classmethod
    def open(cls, trainer: Any) -> _Listener | None:
        if (progress := StepReporter.open("lightning")) is None:
            return None
        listener = cls.active = cls(progress, trainer)
        watch.paused = lambda: any(type(item).__name__ == "_LRCallback" for item in trainer.callbacks)
        # Before Lightning looks: it sets its handler, which requeues the Slurm job, only if there is none.
        listener.request = attempt(saving.FEATURE, saving.SaveRequest.listen, progress.rank)
        return listener

    def before(self, event: str, arguments: tuple[Any, ...]) -> None:
        trainer = self.trainer
        if self.searching:  # its steps are undone afterwards
            self.progress.enter(Phase.EVALUATE)
        elif event == "on_train_start":
            self.step = trainer.global_step
            self.progress.begin(self.step, _total(trainer))
            if self.request is not None:
                self.request.delay_sigterm_again()
        elif event == "on_train_batch_end":
            output, self._has_stepped = arguments[0], trainer.global_step != self.step
            # Lightning has divided an automatically optimized loss by the number of accumulated batches.
            factor = trainer.accumulate_grad_batches if trainer.lightning_module.automatic_optimization else 1
            loss = output.get("loss") if isinstance(output, Mapping) else output
            self.progress.report_tensor(loss, trainer.global_step + (not self._has_stepped), factor)
            self.progress.mark(trainer.global_step, Phase.UNKNOWN)
        elif event in _PHASES and (phase := _PHASES[event][0]) is not None:
            if phase is Phase.EXIT:
                self.progress.rank.update(finished=True)
                watch.run(watch.finish)
            self.progress.enter(phase)

    def after(self, event: str) -> None:
        if not self.searching and event in _PHASES and (phase := _PHASES[event][1]) is not None:
            self.progress.enter(phase)
        if event == "on_train_batch_end" and self._has_stepped and not self.searching:
            self.trainer.should_stop |= self._ending.due(self.trainer.global_step, self.trainer.world_size)

    def checkpoint_due(self) -> str:
        """Where to save now; empty if not. Never in the middle of accumulated batches, or after the last step."""
        if self.searching:
            return ""
        trainer = self.trainer
        previous, self.step = self.step, trainer.global_step
        if self.request is None or self.step == previous or 0 <= trainer.max_steps <= self.step:
            return ""
        validates = not (trainer.fit_loop.epoch_loop.batch_idx + 1) % (trainer.val_check_batch or math.inf)
        due = self.request.due(self.step, ends_epoch=trainer.is_last_batch or validates)
        return checkpoint_path(trainer, self.step) if due else ""

    def save_and_leave(self, path: str) -> None:
        assert self.request is not None
        strategy = self.trainer.strategy
        self.leaving = True
        self.trainer.save_checkpoint(strategy.broadcast(path))
        strategy.checkpoint_io.teardown()  # waits for an asynchronous plugin
        self.request.leave(strategy.barrier)

    def close(self) -> None:
        _Listener.active = None
        if self._ending.agreed:  # older versions would skip this trainer's next fit
            self.trainer.should_stop = False
        self.progress.close()
        if self.request is not None:
            self.request.close()
        # Lightning's teardown resets every signal, including that for stack dumps.
        attempt("stack dumps", self.progress.rank.offer_stacks)


def _total(trainer: Any) -> int:
    """Unlike `estimated_stepping_batches`, this never sets up the data."""
    epochs = trainer.max_epochs if (trainer.max_epochs or -1) > 0 else math.inf
    batches = trainer.num_training_batches / trainer.accumulate_grad_batches
    steps = epochs * math.ceil(batches) if 0 < batches < math.inf else math.inf
    total = min(steps, trainer.max_steps if trainer.max_steps > 0 else math.inf)
    return int(total) if total < math.inf else 0


class _Fit:
    """The resume and the snapshots of one call of `fit`. `checkpoint`: the one that we give it."""

    def __init__(
        self, trainer: Any, training: ResumeCoordinator, program: LightningStateAdapter, *, automatic: bool
    ) -> None:
        self.training, self.program, self.snapshots = training, program, training.snapshots
        self.checkpoint = training.source.path if training.source and automatic else ""
        self.validated = False  # after the current batch
        self.loaded: dict[str, Any] = {}  # the weights, until the epoch is announced
        self.batch_step, self.saved = 0, ""  # of the current batch: its step, and a checkpoint
        self._trainer, self._step = trainer, training.snapshot.step if training.snapshot else -1
        self.begun = self._checked = self._has_metrics = False
        self.batches = training.follow_batches(self.program.loader, lambda: trainer.global_step)
        self.skipping = False  # the current batch
        self.owes_batch_end = self.owes_epoch_start = False  # after the save that it resumes from
        attempt(_SEARCHES, self.keep_rates)

    def keep_rates(self) -> None:
        if not self.begun:
            self.program.rates = keep_rates(self._trainer.lightning_module, self.training.checker)

    def begin(self, *, trains: bool) -> None:
        """After the callbacks that begin the training, or in their place."""
        if self.begun:
            return
        self.begun, self.program.trains, checker = True, trains, self.training.checker
        self._has_metrics = "metrics" in checker.private
        attempt("restoring the data position", self.program.restore, checker.private)
        attempt(_CHECKING, checker.begin, self._trainer.global_step)
        if not (trains and self.is_unannounced):
            self.check()

    @property
    def is_unannounced(self) -> bool:
        """Lightning does not announce an epoch that it resumes. A program that never saves within one may rely on that call."""
        ours = not self._checked and os.path.basename(self.checkpoint).startswith(PREFIX)
        return ours and getattr(self._trainer.fit_loop, "restarted_mid_epoch", False)

    @property
    def continues_epoch(self) -> bool:
        """Whether the epoch's end is yet to run, and its metrics are known."""
        return self._has_metrics and bool(
            self.batch_step or getattr(self._trainer.fit_loop, "restarted_mid_epoch", False)
        )

    def check(self) -> None:
        if not self._checked:
            self._checked, self.loaded = True, {}
            self.training.began(self._trainer.global_step)

    def record_again(self) -> None:
        """Hooks and schedulers have run since the save, and a resume skips them."""
        if self.saved:
            self.training.saves.record(self.saved, self._trainer.global_step)

    def note(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "on_train_batch_start":
            self.batch_step, self.saved = self._trainer.global_step + 1, ""
            self.program.gradients.begin_step()
            self.training.checker.note_batch(self.batch_step, arguments[0])
            attempt(_BATCHES, self.batches.use, arguments[0])
        elif event == "on_before_backward":
            self.training.checker.note_loss(self.batch_step, arguments[0])

    def reopen_batch(self, loop: Any) -> None:
        """After a save at a batch's end, Lightning's resume skips the validation, the epoch's end and the next start."""
        batches, in_epoch = loop.epoch_loop.batch_progress, self.training.checker.private.get("in epoch")
        own = self.checkpoint and not os.path.basename(self.checkpoint).startswith(PREFIX)
        if own and hasattr(loop, "restarted_mid_epoch") and batches.total.completed < batches.total.processed:
            self.owes_batch_end, self.owes_epoch_start = bool(in_epoch), in_epoch is False
            if self.owes_batch_end:
                batches.increment_completed()

    def can_resume_here(self, loop: Any) -> bool:
        """Not between accumulated batches, and not where a resume would repeat or skip a validation or an epoch's end."""
        trainer = self._trainer
        previous, self._step = self._step, trainer.global_step
        validated, self.validated = self.validated, False
        ends = trainer.should_stop or loop.done or trainer.is_last_batch
        return self._step > max(0, previous) and not (validated or ends)

    def following(self, loop: Any) -> Boundary:
        """What follows the next step. Lightning cannot resume between the two, so the snapshot is one step earlier."""
        trainer, step, done = self._trainer, self._trainer.global_step + 1, loop.batch_idx + 1
        batches = range(done + 1, done + 1 + trainer.accumulate_grad_batches)
        epoch, last = trainer.current_epoch + 1, batches[-1] >= trainer.num_training_batches
        periods = [
            (count, getattr(item, name, 0))
            for item in trainer.checkpoint_callbacks
            for count, name in [(step, "_every_n_train_steps"), *[(epoch, "every_n_epochs")] * last]
        ]
        validates = trainer.enable_validation and not epoch % (trainer.check_val_every_n_epoch or 1)
        every = trainer.val_check_batch
        return following(
            save=any(period and not count % period for count, period in periods),
            evaluation=validates and (last or any(every and not batch % every for batch in batches)),
            end=step == trainer.max_steps or (last and epoch == trainer.max_epochs),
        )

    def close(self) -> None:
        self.program.position.close()
        self.batches.close()
        if self.snapshots is not None:
            self.snapshots.close()


def _run_loop(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (fit := _fits.get(id(loop.trainer))) is not None:
        attempt(_RESUMING, fit.training.loaded, loop.trainer.global_step)
        attempt(_RESUMING, fit.reopen_batch, loop)
        attempt("log resume", continue_lightning, loop.trainer, current_context())
    result = original(loop, *args, **kwargs)
    if fit is not None:
        attempt(_RESUMING, partial(fit.begin, trains=False))
        attempt(_RESUMING, fit.check)
    return result


def _is_done(original: Callable[..., bool], loop: Any, /) -> bool:
    """The last step's validation and the training's end may be yet to follow."""
    return not ((fit := _fits.get(id(loop.trainer))) and fit.owes_batch_end) and original(loop)


def _set_up_data(original: Callable[..., None], loop: Any, /) -> None:
    """A resume asks for the loader as in the epoch of its last reload, which Lightning does not save."""
    fit, progress = _fits.get(id(loop.trainer)), loop.epoch_progress.current
    epoch = fit.training.checker.private.get("reloaded") if fit and not fit.begun else None
    if (
        isinstance(epoch, int)
        and epoch < progress.completed
        and loop.trainer.reload_dataloaders_every_n_epochs
    ):
        with replaced(progress, completed=epoch):
            loop._last_train_dl_reload_epoch = -math.inf  # noqa: SLF001
            original(loop)
    else:
        original(loop)


def _begin_training(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    result = original(loop, *args, **kwargs)
    if (fit := _fits.get(id(loop.trainer))) is not None:
        attempt(_RESUMING, partial(fit.begin, trains=True))
    return result


def _begin_epoch(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    trainer, fit = loop.trainer, _fits.get(id(loop.trainer))
    if fit is not None and fit.is_unannounced:
        undo = attempt(_CHECKING, fit.program.undo_for_hooks, fit.loaded)
        calls = sys.modules[type(loop).__module__].call
        rest = loop.batch_progress.current.ready  # a second search would use up the rest of the epoch
        others = [item for item in trainer.callbacks if not (rest and hasattr(item, "_early_exit"))]
        with (
            replaced(trainer, callbacks=others)
            if len(others) < len(trainer.callbacks)
            else contextlib.nullcontext()
        ):
            calls._call_callback_hooks(trainer, "on_train_epoch_start")  # noqa: SLF001
        calls._call_lightning_module_hook(trainer, "on_train_epoch_start")  # noqa: SLF001
        if loop.batch_progress.current.ready:  # or else a new epoch begins
            attempt(_CHECKING, undo)
            attempt(_CHECKING, fit.training.checker.restore)
        attempt(_RESUMING, fit.check)
    if fit is not None and fit.owes_epoch_start:
        fit.owes_epoch_start, calls = False, sys.modules[type(loop).__module__].call
        trainer.fit_loop.epoch_progress.increment_ready()
        calls._call_callback_hooks(trainer, "on_train_epoch_start")  # noqa: SLF001
        calls._call_lightning_module_hook(trainer, "on_train_epoch_start")  # noqa: SLF001
        trainer.fit_loop.epoch_progress.increment_started()
    if fit is not None:
        rest = bool(loop.batch_progress.current.ready)
        attempt("restoring the data position", partial(fit.program.before_epoch, rest=rest))
    return original(loop, *args, **kwargs)


def _run_batch(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    """A skipped step has no pass and no update. Of its hooks, which expect an output, only those that save run."""
    trainer = loop.trainer
    if (fit := _fits.get(id(trainer))) is not None and fit.owes_batch_end:
        fit.owes_batch_end = loop.val_loop.restarting = False
        return None
    if fit is None or not fit.batches.skipped(trainer.global_step + 1):
        return original(loop, *args, **kwargs)
    module, calls = trainer.lightning_module, sys.modules[type(loop).__module__].call
    call_hook = calls._call_lightning_module_hook  # noqa: SLF001
    runner = loop.automatic_optimization if module.automatic_optimization else loop.manual_optimization

    def count(*_: Any, **__: Any) -> None:
        if not module.automatic_optimization:
            runner.optim_step_progress.increment_by(1)
        elif not loop._should_accumulate():  # noqa: SLF001
            runner.optim_progress.optimizer.step.increment_by(1)

    def other_hooks(owner: Any, name: str, /, *given: Any, **named: Any) -> Any:
        return None if name in _EACH_STEP else call_hook(owner, name, *given, **named)

    fit.skipping = True
    try:
        with replaced(runner, run=count), replaced(calls, _call_lightning_module_hook=other_hooks):
            return original(loop, *args, **kwargs)
    finally:
        fit.skipping = False


def _end_batch(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    fit = _fits.get(id(loop.trainer))
    if fit is not None:
        fit.record_again()
    result = original(loop, *args, **kwargs)
    if fit is not None and fit.snapshots is not None and attempt(_SNAPSHOTS, fit.can_resume_here, loop):
        ahead = attempt(_SNAPSHOTS, fit.following, loop) or Boundary.PLAIN
        fit.snapshots.between_steps(loop.trainer.global_step, ahead)
    return result


def _end_epoch(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (fit := _fits.get(id(loop.trainer))) is not None and fit.continues_epoch:
        loop._restarting = False  # noqa: SLF001 - or Lightning would not step its plateau schedulers
    result = original(loop, *args, **kwargs)
    if fit is not None:
        fit.owes_batch_end = False  # a callback may have stopped the training before it
        fit.record_again()
    return result


def _skip_validation(original: Callable[..., None], loop: Any, /) -> None:
    """At a resume, Lightning opens the validation loader, which draws a random number."""
    fit, state = _fits.get(id(loop.trainer)), random_state()
    original(loop)
    if fit is not None and fit.checkpoint:
        set_random_state(state)


def _new_metric(original: Callable[..., None], metric: Any, /, *args: Any, **kwargs: Any) -> None:
    original(metric, *args, **kwargs)
    for fit in _fits.values():
        attempt("restoring the epoch's metrics", fit.program.continue_total, metric)


def _search(original: Callable[..., Any], finder: Any, /, trainer: Any, *args: Any, **kwargs: Any) -> Any:
    """Within a real fit, a search runs the same loop, but its steps are neither checked, counted nor saved."""
    within = not getattr(finder, "_early_exit", False)
    fit, listener = (_fits.pop(id(trainer), None), _Listener.active) if within else (None, None)
    put_back = attempt(_SEARCHES, pending_resume, trainer) if fit and fit.checkpoint else None
    try:
        with replaced(listener, searching=True) if listener else contextlib.nullcontext():
            return original(finder, trainer, *args, **kwargs)
    finally:
        attempt(_SEARCHES, record_search, finder)
        if put_back is not None:
            attempt(_SEARCHES, put_back)
        if fit is not None:
            _fits[id(trainer)] = fit
            fit.program.keep_iterator()
            attempt(_SEARCHES, fit.keep_rates)


@cache
def instrument(module: Any) -> None:
    """`module` defines the Trainer. Unlike `fit`, `_run` runs in the ranks that a strategy spawns."""
    wrap_all(module.Trainer, {"_run": _run, "save_checkpoint": _save_checkpoint})
    calls = sys.modules.get(f"{module.__package__}.call")
    caller = calls if hasattr(calls, "_call_callback_hooks") else module.Trainer
    wrap_all(caller, {"_call_callback_hooks": _call_hooks})
    connectors = vars(sys.modules[f"{module.__package__}.connectors.checkpoint_connector"])
    connector = connectors.get("_CheckpointConnector") or connectors["CheckpointConnector"]
    wrap_all(
        connector,
        {
            "_restore_modules_and_callbacks": _restore,
            "restore_callbacks": _restore_callbacks,
            "restore_training_state": _restore_state,
            "dump_checkpoint": _dump,
        },
    )
    fit_loop = vars(module).get("_FitLoop") or module.FitLoop
    wrap_all(fit_loop, {"run": _run_loop, "on_run_start": _begin_training, "on_advance_end": _end_epoch})
    fit_loop.done = property(partial(_is_done, fit_loop.done.fget))
    if hasattr(fit_loop, "setup_data"):
        wrap_all(fit_loop, {"setup_data": _set_up_data})
    if hasattr(evaluation := vars(module).get("_EvaluationLoop"), "increment_progress_to_evaluation_end"):
        wrap_all(evaluation, {"increment_progress_to_evaluation_end": _skip_validation})
    callbacks = sys.modules[module.__package__.replace(".trainer", ".callbacks")]
    if hasattr(callbacks, "LearningRateFinder"):
        wrap_all(
            callbacks, {"LearningRateFinder.lr_find": _search, "BatchSizeFinder.scale_batch_size": _search}
        )
    wrap_all(module, {"pl.loggers.csv_logs.ExperimentWriter.__init__": keep_rows})
    results = sys.modules[f"{module.__package__}.connectors.logger_connector.result"]
    wrap_all(results, {"_ResultMetric.__init__": _new_metric})
    loops = sys.modules.get(module.__package__.replace(".trainer", ".loops.training_epoch_loop"))
    if loops is not None:
        arounds = {"on_run_start": _begin_epoch, "advance": _run_batch, "on_advance_end": _end_batch}
        wrap_all(loops._TrainingEpochLoop, arounds)  # noqa: SLF001


def _run(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if trainer.state.fn != "fit":
        return original(trainer, *args, **kwargs)
    listener, job = attempt(_FEATURE, _Listener.open, trainer), attempt("resuming", current_context)
    try:
        with in_framework(job) if job else contextlib.nullcontext():
            result = original(trainer, *args, **kwargs)
    except SystemExit:
        if (fit := _fits.get(id(trainer))) is not None:
            attempt(_CHECKING, fit.training.checker.exited)
        raise
    finally:
        if (fit := _fits.pop(id(trainer), None)) is not None:
            attempt("closing snapshots", fit.close)
        if listener is not None:
            attempt("closing a training", listener.close)
    if fit is not None:
        attempt(_RESUMING, _finished, fit.training, trainer)
    return result


def _finished(training: ResumeCoordinator, trainer: Any) -> None:
    """A finished training logs nothing when it is repeated, and the program may read its metrics."""
    torch, result = sys.modules["torch"], {}
    for kind in ("callback_metrics", "logged_metrics"):
        metrics = getattr(trainer, kind)
        if trainer.global_step == training.decision.start.step:
            for name, value in training.decision.result.get(kind, {}).items():
                metrics.setdefault(name, torch.tensor(value))
        result[kind] = {
            name: item.item() for name, item in metrics.items() if torch.is_tensor(item) and item.numel() == 1
        }
    training.checker.forget_steps()
    training.saves.finished(trainer.global_step, result)


def _call_hooks(original: Callable[..., Any], trainer: Any, event: str, /, *args: Any, **kwargs: Any) -> Any:
    listener = _Listener.active
    if (fit := _fits.get(id(trainer))) is not None:
        fit.validated |= event == "on_validation_end"
        attempt(STEPS, fit.note, event, args)
    if listener is None or listener.trainer is not trainer:
        return original(trainer, event, *args, **kwargs)
    attempt(_FEATURE, listener.before, event, args)
    training = fit.training if fit and (event in _EACH_STEP or event in _RARE) else None
    step = trainer.global_step if event in _EACH_STEP else None
    if training is not None:
        attempt(_SAVES, training.saves.before_callbacks, step)
    skipping = fit is not None and fit.skipping and event in _EACH_STEP
    result = (_call_savers if skipping else original)(trainer, event, *args, **kwargs)
    if training is not None:
        attempt(_SAVES, training.saves.after_callbacks, step)
    if event == "on_train_batch_end" and (path := attempt(saving.FEATURE, listener.checkpoint_due)):
        if hook := sys.modules[original.__module__].__dict__.get("_call_lightning_module_hook"):
            hook(trainer, event, *args, **kwargs)  # it is part of the step, and a resume would skip it
        listener.save_and_leave(path)
    attempt(_FEATURE, listener.after, event)
    return result


def _call_savers(trainer: Any, event: str, /, *args: Any, **kwargs: Any) -> None:
    for callback in trainer.checkpoint_callbacks:
        getattr(callback, event)(trainer, trainer.lightning_module, *args, **kwargs)


def _restore(original: Callable[..., None], connector: Any, /, *args: Any, **kwargs: Any) -> None:
    """Unlike `fit`, this runs when the ranks are connected and the checkpoint folder is known."""
    bound, training = inspect.signature(original).bind(connector, *args, **kwargs), None
    if connector.trainer.state.fn == "fit" and (job := attempt("resuming", current_context)) is not None:
        training = attempt(_RESUMING, _choose, job, connector.trainer, bound)
        if training is None:
            attempt("checking the resume", job.stop_if_saved, "lightning")
    # Lightning gives `torch.load` an open file, which fails if the program has made mapping the default.
    config = training and sys.modules.get("torch.utils.serialization.config")
    with config.patch({"load.mmap": False}) if config else contextlib.nullcontext():
        original(*bound.args, **bound.kwargs)


def _restore_callbacks(original: Callable[..., None], connector: Any, /) -> None:
    if (fit := _fits.get(id(connector.trainer))) and fit.checkpoint:
        attempt("keeping the best checkpoint", _keep_ranking, connector)
    original(connector)


def _keep_ranking(connector: Any) -> None:
    """`ModelCheckpoint` forgets its best models if its folder has changed, as a versioned one does at each start."""
    states = connector._loaded_checkpoint.get("callbacks", {})  # noqa: SLF001
    for callback in connector.trainer.checkpoint_callbacks:
        if "dirpath" in (state := states.get(callback.state_key, {})):
            state["dirpath"] = callback.dirpath


def _restore_state(original: Callable[..., None], connector: Any, /) -> None:
    """The optimizers exist by now."""
    fit, loaded = _fits.get(id(connector.trainer)), connector._loaded_checkpoint or {}  # noqa: SLF001
    if fit is not None:
        attempt(_CHECKING, fit.training.checker.before_load)
    original(connector)
    if fit is not None:
        fit.loaded = loaded.get("state_dict", {})
        attempt("restoring Lightning's weights", fit.program.weights.restore, loaded.get(SUPPLEMENT, {}))


def _dump(original: Callable[..., Any], connector: Any, /, *args: Any, **kwargs: Any) -> Any:
    """A save on request holds all that a snapshot does."""
    checkpoint, listener, trainer = original(connector, *args, **kwargs), _Listener.active, connector.trainer
    if listener and listener.leaving and id(trainer) in _fits and not _key(trainer, ""):
        attempt(
            "completing a save on request", add_supplement, checkpoint, _fits[id(trainer)].program.weights
        )
    return checkpoint


def _choose(job: RunContext, trainer: Any, bound: inspect.BoundArguments) -> ResumeCoordinator:
    callbacks, named = trainer.checkpoint_callbacks, bound.arguments.get("checkpoint_path")
    folder = next((item.dirpath for item in callbacks if getattr(item, "dirpath", None)), None)
    weights_only = callbacks and all(getattr(item, "save_weights_only", False) for item in callbacks)
    model = type(trainer.lightning_module).__name__
    start = job.entry(
        Kind.STARTED,
        framework="lightning",
        folder=_absolute(folder or trainer.default_root_dir),
        signature=SEARCH
        if is_search(trainer)
        else json.dumps([os.path.basename(sys.argv[0]), model, trainer.max_steps, trainer.max_epochs]),
        reason="save_weights_only" if weights_only else "",
    )
    ranks = job.next_ranks(trainer.global_rank, trainer.world_size)
    decision = choose(
        job, ranks, start, lambda: str(named or ""), lambda: of_lightning(trainer, start.folder)
    )
    training = ResumeCoordinator(job, ranks, decision, program := LightningStateAdapter(trainer))
    fit = _fits[id(trainer)] = _Fit(trainer, training, program, automatic=job.settings.automatic)
    if fit.checkpoint:
        if training.checker.adds_parts:  # the check then compares all weights
            trainer.lightning_module.strict_loading = False
        bound.arguments["checkpoint_path"] = fit.checkpoint
        # The run's own file may hold any hyperparameters. A program that asks for safe loading keeps it.
        if "weights_only" in bound.signature.parameters and bound.arguments.get("weights_only") is None:
            bound.arguments["weights_only"] = False
    elif named and decision.start.path != str(named):
        bound.arguments["checkpoint_path"] = decision.start.path or None
    return training


def _save_checkpoint(
    original: Callable[..., Any], trainer: Any, /, filepath: Any, *args: Any, **kwargs: Any
) -> Any:
    listener, fit, path = _Listener.active, _fits.get(id(trainer)), _absolute(filepath)
    training, source = fit.training if fit else None, {}
    if (args[0] if args else kwargs.get("weights_only")) or os.path.basename(path).startswith(_TEMPORARY):
        training = None
    if listener is not None:
        attempt(_FEATURE, listener.progress.enter, Phase.SAVE)
    if training is not None:
        attempt("preparing Lightning's saves", training.saves.before_save, path, _key(trainer, path))
    elif trainer.is_global_zero and (job := attempt("resuming", current_context)):
        attempt("preparing Lightning's saves", job.protection.detach, path)
    result = original(trainer, filepath, *args, **kwargs)  # ends with a barrier
    if fit is not None and training is not None:
        fit.saved = "" if trainer.validating else path  # a resume then completes the epoch
        source = training.saves.record(path, trainer.global_step, whole=bool(listener and listener.leaving))
    if training is not None and trainer.is_global_zero:
        source.update(attempt("reading the settings of saves", _plan, trainer) or {})
        attempt(_SAVES, _saved, partial(training.saves.saved, source=source), trainer, path)
    if listener is not None:
        attempt(_FEATURE, listener.progress.enter, Phase.UNKNOWN)
    return result


def _plan(trainer: Any) -> dict[str, Any]:
    """A callback that ranks its checkpoints has already listed the one that it is saving."""
    callbacks = [item for item in trainer.checkpoint_callbacks if getattr(item, "save_top_k", 0)]
    intervals = [item._every_n_train_steps for item in callbacks]  # noqa: SLF001
    every = min(intervals, default=0)
    more = sum(item.save_top_k - max(1, len(item.best_k_models)) for item in callbacks)
    last = max(_total(trainer) // count * count for count in intervals) if every else None
    return {PLAN: [every, last, None if any(item.save_top_k < 0 for item in callbacks) else more]}


def _key(trainer: Any, path: str) -> str:
    """Only sharded strategies write from several ranks."""
    sharded = any(word in type(trainer.strategy).__name__ for word in ("DeepSpeed", "FSDP", "ModelParallel"))
    return f"{trainer.global_step}/{os.path.basename(path)}" if sharded else ""


def _saved(report: Callable[[str, int], None], trainer: Any, path: str) -> None:
    step = trainer.global_step
    writer = getattr(trainer.strategy.checkpoint_io, "_executor", None)
    if writer is not None:  # AsyncCheckpointIO: its single thread takes tasks in order
        writer.submit(attempt, _SAVES, report, path, step)
    elif "://" in path or os.path.exists(path):
        report(path, step)


def _absolute(path: object) -> str:
    return str(path) if "://" in str(path) else os.path.abspath(str(path))
