"""Progress and saving on request for Lightning, under both of its package names.

The hook listens beside the callbacks instead of being one, so the program sees and saves nothing of it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from ciuic_hook import saving
from ciuic_hook._runtime.numerics import watch
from ciuic_hook.log import attempt
from ciuic_hook.patching import wrap
from ciuic_hook.training import Training
from ciuic_progress import Phase

_FEATURE = "Lightning progress"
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

    def __init__(self, training: Training, trainer: Any) -> None:
        self.training, self.trainer = training, trainer
        self.request: saving.SaveRequest | None = None
        self.step = 0
        self.leaving = False

    @classmethod
    def open(cls, trainer: Any) -> _Listener | None:
        training = Training.open("lightning") if trainer.state.fn == "fit" else None
        if training is None:
            return None
        listener = cls.active = cls(training, trainer)
        watch.paused = lambda: any(type(item).__name__ == "_LRCallback" for item in trainer.callbacks)
        # Before Lightning looks: it sets its handler, which requeues the Slurm job, only if there is none.
        listener.request = attempt(saving.FEATURE, saving.SaveRequest.listen, training.rank)
        return listener

    def before(self, event: str, arguments: tuple[Any, ...]) -> None:
        trainer = self.trainer
        if event == "on_train_start":
            self.step = trainer.global_step
            self.training.begin(self.step)
            if self.request is not None:
                self.request.delay_sigterm_again()
        elif event == "on_train_batch_end":
            output = arguments[0]
            # Lightning has divided an automatically optimized loss by the number of accumulated batches.
            factor = trainer.accumulate_grad_batches if trainer.lightning_module.automatic_optimization else 1
            self.training.report_tensor(output.get("loss") if isinstance(output, Mapping) else output, factor)
            self.training.mark(trainer.global_step, Phase.UNKNOWN)
        elif event in _PHASES and (phase := _PHASES[event][0]) is not None:
            if phase is Phase.EXIT:
                watch.run(watch.finish)
            self.training.enter(phase)

    def after(self, event: str) -> None:
        if event in _PHASES and (phase := _PHASES[event][1]) is not None:
            self.training.enter(phase)

    def checkpoint_due(self) -> str:
        """Where to save now; empty if not. Never in the middle of accumulated batches, or after the last step."""
        trainer = self.trainer
        previous, self.step = self.step, trainer.global_step
        if self.request is None or self.step == previous or 0 <= trainer.max_steps <= self.step:
            return ""
        if not self.request.due(self.step):
            return ""
        folder = getattr(trainer.checkpoint_callback, "dirpath", None)
        folder = folder or os.path.join(trainer.default_root_dir, "checkpoints")
        return os.path.join(folder, f"ciuic-step={self.step}.ckpt")

    def save_and_leave(self, path: str) -> None:
        assert self.request is not None
        self.leaving = True
        strategy = self.trainer.strategy
        self.trainer.save_checkpoint(strategy.broadcast(path))
        strategy.checkpoint_io.teardown()  # waits for an asynchronous plugin
        self.request.leave(strategy.barrier)

    def close(self) -> None:
        _Listener.active = None
        self.training.close()
        if self.request is not None and not self.leaving:
            self.request.close()


def instrument(module: Any) -> None:
    """`module` defines the Trainer."""
    trainer = module.Trainer
    calls = sys.modules.get(f"{module.__package__}.call")
    wrap(calls if hasattr(calls, "_call_callback_hooks") else trainer, "_call_callback_hooks", _call_hooks)
    wrap(trainer, "_run", _run)  # unlike `fit`, it runs in the ranks that a strategy spawns
    wrap(trainer, "save_checkpoint", _save_checkpoint)


def _run(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    listener = attempt(_FEATURE, _Listener.open, trainer)
    try:
        return original(trainer, *args, **kwargs)
    finally:
        if listener is not None:
            attempt("closing a training", listener.close)
            # Lightning's teardown resets every signal, including that for stack dumps.
            attempt("stack dumps", listener.training.rank.offer_stacks)


def _call_hooks(original: Callable[..., Any], trainer: Any, event: str, /, *args: Any, **kwargs: Any) -> Any:
    listener = _Listener.active
    if listener is None or listener.trainer is not trainer:
        return original(trainer, event, *args, **kwargs)
    attempt(_FEATURE, listener.before, event, args)
    result = original(trainer, event, *args, **kwargs)
    if event == "on_train_batch_end" and (path := attempt(saving.FEATURE, listener.checkpoint_due)):
        listener.save_and_leave(path)
    attempt(_FEATURE, listener.after, event)
    return result


def _save_checkpoint(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    listener = _Listener.active
    if listener is None:
        return original(*args, **kwargs)
    attempt(_FEATURE, listener.training.enter, Phase.SAVE)
    result = original(*args, **kwargs)
    attempt(_FEATURE, listener.training.enter, Phase.UNKNOWN)
    return result
