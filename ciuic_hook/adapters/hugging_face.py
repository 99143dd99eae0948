"""Progress and saving on request for the Trainer of transformers and its subclasses.

The hook listens beside the callbacks instead of being one, so the program sees and saves nothing of it.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook import saving
from ciuic_hook._runtime.numerics import watch
from ciuic_hook.log import attempt, note
from ciuic_hook.patching import wrap
from ciuic_hook.training import Training
from ciuic_progress import Phase

_FEATURE = "Trainer progress"
_PHASES = {
    "on_epoch_begin": Phase.DATA,
    "on_step_begin": Phase.FORWARD,
    "on_substep_end": Phase.FORWARD,
    "on_pre_optimizer_step": Phase.OPTIMIZER,
    "on_prediction_step": Phase.EVALUATE,
}
# The program's callbacks may evaluate or upload in these, and the Trainer may go on to evaluate or save.
_BETWEEN_STEPS = frozenset({"on_step_end", "on_epoch_end", "on_log", "on_evaluate", "on_save"})


class _Listener:
    """Follows the events of one call of `train`."""

    active: _Listener | None = None

    def __init__(self, training: Training, handler: Any) -> None:
        self.training, self.handler = training, handler
        self.trainer: Any = None
        self.request: saving.SaveRequest | None = None
        self.leaving = False

    @classmethod
    def open(cls, handler: Any) -> _Listener | None:
        training = Training.open("transformers")
        if training is None:
            return None
        cls.active = cls(training, handler)
        return cls.active

    def listen_for_save(self, trainer: Any) -> None:
        self.trainer = trainer
        watch.paused = lambda: trainer.hp_search_backend is not None
        rank, dist = self.training.rank, sys.modules["torch"].distributed
        if any(type(item).__module__ == "ciuic_progress" for item in self.handler.callbacks):
            return  # `Progress` saves, or was told not to
        if trainer.hp_search_backend is not None:
            note("no checkpoint on pause or before the time limit during a hyperparameter search")
        elif trainer.args.world_size > 1 and not (dist.is_available() and dist.is_initialized()):
            note("no checkpoint on pause or before the time limit: the ranks have no torch process group")
        else:
            self.request = saving.SaveRequest.listen(rank)

    def before(self, event: str, state: Any, logs: Any) -> None:
        if event == "on_train_begin":
            self.training.begin(state.global_step)
        if event in _BETWEEN_STEPS or event == "on_train_begin":
            self.training.mark(state.global_step, Phase.UNKNOWN)
        if logs and isinstance(logs.get("loss"), (int, float)):
            # Trainer's filter replaces NaN by the mean of the steps before, or by 0.
            loss = math.nan if watch.run(watch.had_bad_loss) else float(logs["loss"])
            self.training.report(loss, int(getattr(state, "num_input_tokens_seen", 0) or 0))

    def after(self, event: str, control: Any) -> None:
        if event in _PHASES:
            self.training.enter(_PHASES[event])
        elif event in _BETWEEN_STEPS:
            rest = Phase.UNKNOWN if control.should_training_stop else Phase.DATA  # it may load the best model
            saves = Phase.SAVE if control.should_save else rest
            self.training.enter(Phase.EVALUATE if control.should_evaluate else saves)
        elif event == "on_train_end":
            self.close()

    def ask_for_save(self, args: Any, state: Any, control: Any) -> None:
        if self.request is None or control.should_training_stop:
            return
        if self.leaving:  # save_strategy="best" has overruled the last request after an evaluation
            control.should_evaluate = False
        elif not self.request.due(state.global_step):
            return
        self.leaving = control.should_save = True
        if getattr(args, "save_only_model", False):
            args.save_only_model = False  # training is to continue from this checkpoint

    def close(self) -> None:
        if _Listener.active is self:
            _Listener.active = None
            self.training.close()
            if self.request is not None and not self.leaving:
                self.request.close()


def instrument(module: Any) -> None:
    wrap(module.Trainer, "train", _train)
    wrap(module.CallbackHandler, "call_event", _call_event)


def _train(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    listener = attempt(_FEATURE, lambda: _Listener.open(trainer.callback_handler))
    if listener is None:
        return original(trainer, *args, **kwargs)
    attempt(saving.FEATURE, listener.listen_for_save, trainer)
    try:
        return original(trainer, *args, **kwargs)
    finally:
        attempt("closing a training", listener.close)


def _call_event(original: Callable[..., Any], handler: Any, /, *given: Any, **kwargs: Any) -> Any:
    listener = _Listener.active
    if listener is None and given[:1] == ("on_train_begin",):  # a subclass with a loop of its own
        listener = attempt(_FEATURE, _Listener.open, handler)
    if listener is None or listener.handler is not handler or len(given) != 4:
        return original(handler, *given, **kwargs)
    event, args, state, _ = given
    if event == "on_train_end":
        watch.run(watch.finish)
    attempt(_FEATURE, listener.before, event, state, kwargs.get("logs"))
    control = original(handler, *given, **kwargs)
    if event == "on_step_end":
        attempt(saving.FEATURE, listener.ask_for_save, args, state, control)
    elif event == "on_save" and listener.leaving and listener.request is not None:
        listener.request.leave(listener.trainer.accelerator.wait_for_everyone)
    attempt(_FEATURE, listener.after, event, control)
    return control
