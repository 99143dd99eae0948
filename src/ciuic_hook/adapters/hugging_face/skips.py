"""Takes a Trainer through a step without a pass or an update. Its counters, its schedule and its saves go on."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook.runtime.batches import Batches, skip_engine_step
from ciuic_hook.shared.snapshots.capture import nothing, replaced


class Skips:
    """Skips a Trainer's steps. Clipping and updates are disabled only from a skipped pass until `end_step`."""

    def __init__(self, trainer: Any, batches: Batches) -> None:
        self._trainer, self._batches = trainer, batches
        self._step: contextlib.ExitStack | None = None

    def training_step(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if not self._batches.skipped(trainer.state.global_step + 1):
            self.end_step()  # whatever has gone wrong, updates must not stay off
            return original(*args, **kwargs)
        zero = sys.modules["torch"].zeros((), device=trainer.args.device)
        if self._step is None:  # a loss scaler refuses to clip or update without gradients
            self._step = stack = contextlib.ExitStack()
            stack.enter_context(replaced(trainer.accelerator, clip_grad_norm_=lambda *_, **__: zero))
            stack.enter_context(replaced(trainer, _clip_grad_norm=nothing, _get_grad_norm=nothing))
            stack.enter_context(replaced(trainer.optimizer, step=nothing))
        return zero

    def end_step(self) -> None:
        """Before the callbacks that end a step."""
        if self._step is not None:
            self._step.close()
            self._step = None
            self._trainer._globalstep_last_logged += 1  # noqa: SLF001 - the next mean loss leaves it out
            if (engine := getattr(self._trainer, "deepspeed", None)) is not None:
                skip_engine_step(engine)
