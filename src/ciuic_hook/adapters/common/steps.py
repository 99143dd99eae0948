"""Step and loss of a loop that no framework drives: its first optimizer's steps, each after a backward pass."""

from __future__ import annotations

import re
import sys
import weakref
from collections.abc import Callable
from typing import Any

from ciuic_hook.resume.run_context import current_context
from ciuic_hook.runtime import activity
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.measuring.readback import Readback, capturing, scalar
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.record import Source
from ciuic_hook.shared.saves.ledger import Kind, newest
from ciuic_hook.shared.training.weights import step_counter

FEATURE = "counting steps"
TAKEOVER_CALLS = 256
_LOGGED = ("megatron", "verl", "torchtitan")  # their log lines have the loss of all ranks


class Steps:
    """Counts the steps of a plain loop. They count as progress only once `framework` is set.

    Until then they go only into the rank's record, on which no time limit or verdict rests.
    """

    def __init__(self) -> None:
        self.framework = ""
        self.start: int | None = None  # the step at which this process began; None if unknown
        self.count = 0
        self.loaded = self.trained = False
        self.fresh = False  # the run has saved nothing that a restart could have loaded
        self._named = -1
        self._next: int | None = None  # of a checkpoint that was loaded during the training
        self._training: StepReporter | None = None
        self._optimizer: Callable[[], Any] = type(None)
        self._passed_over = self._idle = 0
        self._pending = self._given = self._graphed = False
        self._loss: Any = None
        self._parts = self._divisor = 0
        self._certain, self._losses = False, Readback()
        activity.counted.clear()

    @property
    def step(self) -> int | None:
        return None if self.start is None else self.start + self.count

    def load(self, step: int | None, path: str = "") -> None:
        """A program that loads its best checkpoint after the training has not gone back."""
        self.loaded, self._idle = True, 0
        self._named = int(found[1]) if (found := re.search(r"step\D?(\d+)$", path)) else self._named
        if step is not None and self.trained:
            self._next = step
        elif step is not None:
            self.start = step
            self.show()

    def loss(self, loss: Any, divisor: int = 1) -> None:
        """The loss of the next backward pass, before it is scaled. `divisor` of them make a step."""
        if self._given or not (self.framework or self._certain) or StepReporter.holder is not self._training:
            return
        self._given, tensor = True, scalar(loss)
        if tensor is not None and not capturing():
            self._loss = tensor.float() + (self._loss if self._parts else 0)
            self._parts, self._divisor = self._parts + 1, divisor

    def backward(self, loss: Any) -> None:
        self.loss(loss)
        self._pending, self._given = True, False
        if not self._graphed and capturing():  # the replays of a CUDA graph cannot be seen
            self._graphed, self.start = True, None
            activity.counted.update(counted=0)
            if self._training is not None and StepReporter.holder is self._training:
                self._training.mark(0, Phase.UNKNOWN)
                self._training.rank.update(source=Source.ACTIVITY)

    def counts(self, optimizer: Any) -> bool:
        """After a step of the optimizer, or with None after that of a loss scaler, which may have skipped it."""
        pending, self._pending, followed = self._pending, False, self._optimizer()
        if not pending or self._graphed:
            self._idle += optimizer is not None  # as DCP does to create the optimizer's state
            return False
        if optimizer is not None and optimizer is not followed:
            if followed is not None and self._passed_over < TAKEOVER_CALLS:
                self._passed_over, self._parts = self._passed_over + 1, 0
                return False
            self._optimizer = weakref.ref(optimizer)
            if not self.trained and self.start is None:
                self.start = self._earlier(optimizer)
                self._certain = _is_certain(self.start) and sys.modules.keys().isdisjoint(_LOGGED)
            self.trained = True
        if self._next is not None:
            self.start, self._next = self._next - self.count, None
        self._passed_over = 0
        return True

    def advance(self) -> None:
        self.count += 1
        if self._training is not None and self.step is not None:
            if self._parts:
                self._training.report_tensor(self._loss, self.step, 1 / min(self._parts, self._divisor))
            self._training.mark(self.step, Phase.UNKNOWN)
        elif self._certain:
            activity.counted.update(counted=self.step)
            if self._parts and not capturing():
                self._losses.poll()
                self._losses.add(self._loss, lambda value: activity.counted.update(loss=value))
        self._parts = 0

    def _earlier(self, optimizer: Any) -> int | None:
        counter = step_counter(optimizer)
        earlier = 0 if counter is None else int(counter) - 1 - self._idle
        if earlier > 0:  # the saved count may include DCP's step too
            return self._named if self._named == earlier - 1 else earlier
        return None if (watch.resumed and not self.fresh) or (self.loaded and counter is None) else 0

    def show(self) -> None:
        if self._training is not None or StepReporter.holder is not None or self.step is None:
            return
        if self.framework and not any(name in sys.modules for name in _LOGGED):
            self._training = StepReporter.open(self.framework)
            if self._training is not None:
                self._training.begin(self.step)
                self._training.enter(Phase.UNKNOWN)


def _is_certain(start: int | None) -> bool:
    """After a restart, the optimizer's count must agree with the checkpoint's name, which may count from 0."""
    if start is None or (job := current_context()) is None:
        return False
    if job.launch != "0":  # torchrun has restarted it
        return False
    restart = newest(job.entries(), Kind.RESTART)
    if restart is not None and restart.path:
        return restart.step is not None and 0 <= start - restart.step <= 1
    return job.at == (1, 1) or (job.settings.pattern and start == 0)


steps = Steps()
