"""When a Trainer's snapshots are taken, and how it continues from one that preceded an evaluation or a save.

Trainer's own resume begins with the next step. So such a snapshot records the call that was about to be made, and the
resume makes it. A checkpoint's record has the call that wrote it, and the resume makes what was left of it.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook.adapters.hugging_face.state import TrainerStateAdapter
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.snapshots.capture import replaced
from ciuic_hook.shared.snapshots.schedule import Boundary, following
from ciuic_hook.shared.training.global_generators import random_state, set_random_state
from ciuic_hook.snapshots.interface import TrainingSnapshots
from ciuic_hook.snapshots.taker import FEATURE

METHOD = "_maybe_log_save_evaluate"
_FLAGS = ("should_log", "should_evaluate", "should_save")


class TrainerStepHook:
    """Surrounds the method that Trainer calls after each step and each epoch. All ranks decide alike."""

    def __init__(
        self, trainer: Any, program: TrainerStateAdapter, snapshots: TrainingSnapshots | None, size: int
    ) -> None:
        self._trainer, self._program, self._snapshots = trainer, program, snapshots
        self._step = self._saved = -1  # of the last call, and of the last one that saves
        self.start: int | None = None  # the step at which Trainer's own loop has begun
        self._several = size > 1
        self._done = False  # what follows the step of the resume, its epoch's end included

    def around(self, original: Callable[..., Any], leaving: bool, args: Any, kwargs: Any) -> Any:
        """`leaving`: the save is one that ciuic has asked for."""
        step, snapshots = self._trainer.state.global_step, self._snapshots
        attempt(
            "keeping the logged loss", self._program.note_loss, args[0] if args else kwargs.get("tr_loss")
        )
        after_epoch, self._step = self._step == step, step
        if self._done and step == self.start:  # Trainer ends an epoch without steps, and would evaluate again
            vars(self._trainer.control).update(dict.fromkeys(_FLAGS, False))
        if self.start is None:
            return original(*args, **kwargs)
        call = None if leaving else attempt(FEATURE, self._pending_call, args, kwargs, after_epoch)
        if step <= self.start:
            snapshots = None
        else:
            self._saved = step if attempt(FEATURE, self._saves, after_epoch) else self._saved
        if call and snapshots is not None:
            control = self._trainer.control
            ahead = following(
                save=self._saved == step, evaluation=control.should_evaluate, end=control.should_training_stop
            )
            self._take(snapshots, call, Boundary.PENDING | ahead)
        with replaced(self._program, call=call if call and "flags" in call else {}):
            result = original(*args, **kwargs)
        if snapshots is None:
            return result
        if self._trainer.control.should_training_stop:
            if after_epoch and self._program.can_repeat:
                self._take(snapshots, {"stops": stops_early(self._trainer), "done": True}, Boundary.END)
        elif attempt(FEATURE, self._can_resume_here, after_epoch):
            snapshots.between_steps(step, Boundary.SAVED if self._saved == step else Boundary.PLAIN)
        return result

    def _take(self, snapshots: TrainingSnapshots, record: dict[str, Any], boundary: Boundary) -> None:
        self._program.pending = record
        try:
            snapshots.between_steps(self._step, boundary)
        finally:
            self._program.pending = {}

    def _pending_call(self, args: Any, kwargs: Any, after_epoch: bool) -> dict[str, Any] | None:
        """None unless it evaluates or saves, and a resume can repeat it."""
        state, control = self._trainer.state, self._trainer.control
        if not (self._program.can_repeat and (control.should_evaluate or self._saves(after_epoch))):
            return None
        whole = (state.epoch or 0) % 1 == 0
        if not whole and (after_epoch or control.should_epoch_stop):  # a resume goes on within the epoch
            return {"stops": stops_early(self._trainer)} if control.should_training_stop else None
        return {
            "stops": stops_early(self._trainer),
            "flags": {name: getattr(control, name) for name in _FLAGS},
            "args": [_plain(item) for item in args],
            "kwargs": {name: _plain(item) for name, item in kwargs.items()},
            "done": whole,
            "ends_epoch": whole and not after_epoch,
        }

    def _saves(self, after_epoch: bool) -> bool:
        """Several ranks go by the schedule: a callback may ask only one of them to save."""
        args, state = self._trainer.args, self._trainer.state
        if not self._several:
            return bool(self._trainer.control.should_save)
        if after_epoch:
            return bool(args.save_strategy == "epoch")
        due = args.save_strategy == "steps" and state.save_steps and not state.global_step % state.save_steps
        return bool(due or (args.save_strategy != "no" and state.global_step >= state.max_steps))

    def _can_resume_here(self, after_epoch: bool) -> bool:
        """A resume from an epoch's last step would skip what follows the epoch, so that snapshot waits for it."""
        whole = (self._trainer.state.epoch or 0) % 1 == 0
        if after_epoch and not whole:
            if self._program.repeats_stream and not self._trainer.control.should_epoch_stop:
                return False  # a resume from the step's own snapshot ends the pass
            self._program.uneven_epochs = True
        return after_epoch or not (whole or self._trainer.control.should_epoch_stop)

    def repeat(self, call: dict[str, Any], checkpoint: str, patch: Callable[[str, object], None]) -> None:
        """Before the first step of a resume. It raises what the program's evaluation or save raises."""
        self._trainer.control.should_training_stop |= call["stops"]
        if "flags" in call:
            self._call_again(call, checkpoint, patch)
        self._done = call.get("done", False)

    def _call_again(
        self, call: dict[str, Any], checkpoint: str, patch: Callable[[str, object], None]
    ) -> None:
        trainer, control = self._trainer, self._trainer.control
        trainer._load_rng_state(checkpoint)  # noqa: SLF001
        stand_ins = {"<model>": trainer.model_wrapped}
        args = [stand_ins.get(item, item) if isinstance(item, str) else item for item in call["args"]]
        kwargs = {
            key: stand_ins.get(it, it) if isinstance(it, str) else it for key, it in call["kwargs"].items()
        }
        if args:
            args[0] = self._program.running_loss()
        else:
            kwargs["tr_loss"] = self._program.running_loss()
        method = functools.partial(getattr(trainer, METHOD), *args, **kwargs)
        vars(control).update(call["flags"])
        self._step = trainer.state.global_step if call["done"] and not call["ends_epoch"] else -1
        method()
        if call["ends_epoch"]:
            trainer.control = trainer.callback_handler.on_epoch_end(
                trainer.args, trainer.state, trainer.control
            )
            method()
        state, prefetch = random_state(), self._program.prefetch
        prefetch.continue_with(state)

        def load(*_: Any, **__: Any) -> None:  # Trainer would go back to the numbers before the evaluation
            set_random_state(state)
            prefetch.generators_loaded()

        patch("_load_rng_state", load)


def stops_early(trainer: Any) -> bool:
    """The last step is left to the resume, whose settings may ask for more."""
    return bool(trainer.control.should_training_stop and trainer.state.global_step < trainer.state.max_steps)


def left_to_do(private: dict[str, Any], *, interrupted: bool) -> dict[str, Any]:
    """For `repeat`, from the record of a snapshot or a checkpoint. `interrupted`: the save's callbacks did not return."""
    if not (call := private.get("call")):
        return dict(private.get("pending", {}))
    flags, stops = {**dict.fromkeys(_FLAGS, False), "should_save": interrupted}, call.get("stopped", False)
    return {**call, "flags": flags, "stops": stops} if interrupted or stops or call["ends_epoch"] else {}


def _plain(value: Any) -> Any:
    """An argument as a record can hold it."""
    torch = sys.modules["torch"]
    if isinstance(value, torch.nn.Module):
        return "<model>"
    if torch.is_tensor(value):
        return value.item() if value.numel() == 1 else None
    return value if isinstance(value, (int, float, str, list, tuple)) else None
