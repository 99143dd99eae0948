"""Tells the phases of any program's step from its calls of torch, and passes them to the stopwatch.

Data is the time in a DataLoader; without one, the time between a backward pass and the next call of a model.
An evaluation begins with `eval()` or with a batch that is read without gradients. If it leads to a backward pass
with the model still in that mode, it was a teacher's or a reference model's forward pass.
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.adapters.torch import profiles
from ciuic_hook.runtime import activity
from ciuic_hook.shared.log import guarded
from ciuic_hook.shared.measuring import point_to_point
from ciuic_hook.shared.measuring.collectives import waiting
from ciuic_hook.shared.measuring.flops import flop_facts
from ciuic_hook.shared.measuring.stopwatch import (
    APART,
    BACKWARD,
    DATA,
    EVALUATE,
    FEATURE,
    FORWARD,
    OPTIMIZER,
    OTHER,
    SAVE,
    WAIT,
    Span,
    stopwatch,
)

_TAKEOVER = 64  # updates by other optimizers, after which the first one's training is over
_MOST_DATASETS = 64


class Phases:
    """Infers a step's phases. It ends with an update by the first optimizer that has followed a backward pass."""

    def __init__(self) -> None:
        self._leader: Callable[[], Any] = type(None)
        self._evaluated: Callable[[], Any] = type(None)
        self._model: Callable[[], Any] = type(None)
        self._passed_over = 0
        self._passes = self._most_passes = 0  # backward passes in a step
        self._pending = self._distributed = False
        self._datasets: set[int] = set()  # the ids of those that it trains on
        self._inputs: dict[str, int] = {}  # the sizes of the last call's arguments, for lack of a loader

    def fetching(self, iterator: Any, dataset: int) -> Span | None:
        """Returns the span to go on with, if it reads for the training."""
        profiles.profiler.check()
        phase = stopwatch.span.phase
        if not _trains_here() or phase in (DATA, SAVE, BACKWARD):
            return None
        gradients = sys.modules["torch"].is_grad_enabled()
        if phase == EVALUATE and not (self._trains_again() or (gradients and dataset in self._datasets)):
            return None
        if not gradients:
            self.evaluates(None)
            return None
        if len(self._datasets) > _MOST_DATASETS:
            self._datasets.clear()
        self._datasets.add(dataset)
        stopwatch.facts["workers"] = getattr(iterator, "_num_workers", 0)
        stopwatch.count_if_long()
        before = stopwatch.enter(DATA)
        return before if phase == FORWARD else Span(OTHER)

    def fetched(self, following: Span, batch: Any) -> None:
        stopwatch.count_if_long()
        stopwatch.count(stopwatch.sizes(batch))
        self._enter(following)

    def forward(self, model: Any, inputs: Any) -> None:
        profiles.profiler.check()
        if stopwatch.span.phase == OTHER and _trains_here():
            self._begin_pass(FORWARD)
            self._inputs = {} if self._datasets else stopwatch.sizes(inputs)
            if stopwatch.steps == 2:
                self._model = weakref.ref(model)

    def _begin_pass(self, phase: str) -> None:
        stopwatch.facts["calls"] = 1
        if stopwatch.span.phase == OTHER and not self._datasets:
            stopwatch.span.phase = DATA
        stopwatch.enter(phase)

    def evaluates(self, model: Any) -> None:
        if _trains_here() and stopwatch.span.phase in (OTHER, FORWARD):
            self._evaluated = type(None)
            self._begin_pass(EVALUATE)
        if model is not None and self._evaluated() is None:
            self._evaluated = weakref.ref(model)

    def marked(self, phase: str) -> None:
        """A framework's adapter, or the program itself, has reported this phase."""
        if _trains_here() and (phase == SAVE) != (stopwatch.span.phase == SAVE):
            self._enter(Span(SAVE if phase == SAVE else OTHER))
        if phase == EVALUATE:
            self.evaluates(None)

    def backward(self, loss: Any) -> Any:
        """Before the pass. Returns the handle of a hook, or None."""
        self._pending, self._passes = True, self._passes + 1
        if not _trains_here():
            return None
        if stopwatch.span.phase == OTHER or (stopwatch.span.phase == EVALUATE and not self._trains_again()):
            stopwatch.span.phase = FORWARD
        stopwatch.count(self._inputs)
        self._inputs = {}
        if stopwatch.steps < 2 and getattr(loss, "is_cuda", False):
            stopwatch.device = loss.device
        elif stopwatch.steps < 2 and not getattr(loss, "is_cpu", True):
            stopwatch.facts["host_clock"] = 1
        stopwatch.enter(BACKWARD)
        return self.await_end(loss)

    def await_end(self, output: Any) -> Any:
        """Of a graph. With reentrant checkpointing, DDP waits at the end of the inner one that has the last gradient."""
        if stopwatch.marks is None or not self._distributed or stopwatch.span.phase != BACKWARD:
            return None
        compiled = getattr(
            sys.modules.get("torch._dynamo.compiled_autograd"), "compiled_autograd_enabled", False
        )
        node = None if compiled else getattr(output, "grad_fn", None)
        return None if node is None else node.register_prehook(_mark_end_of_graph)

    def inner_done(self, hook: Any) -> None:
        if hook is not None:
            hook.remove()
            stopwatch.enter(BACKWARD)

    def backward_done(self, hook: Any) -> None:
        if hook is not None:
            hook.remove()
        if _trains_here():
            self._enter(Span(OTHER), forward_follows=self._passes < self._most_passes)

    def updated(self, optimizer: Any) -> None:
        pending, self._pending, leader = self._pending, False, self._leader()
        if stopwatch.span.phase in (OTHER, FORWARD) and _trains_here():
            stopwatch.span.phase = OPTIMIZER
        if pending and leader is not optimizer:
            self._passed_over += 1
            if not self._datasets:  # the inputs of another optimizer's pass, as of a GAN's generator
                stopwatch.forget_counts()
            if (leader is None or self._passed_over > _TAKEOVER) and (
                rank := this_process.current()
            ) is not None:
                self._leader, leader = weakref.ref(optimizer), optimizer
                self._distributed, rank.page.listener = rank.record.world_size > 1, marked
                self._datasets.clear()
                stopwatch.start(rank.record.page)
        if pending and leader is optimizer and _trains_here():
            self._passed_over, self._passes, self._most_passes = 0, 0, max(self._passes, self._most_passes)
            stopwatch.stepped()
            guarded(profiles.FEATURE, profiles.profiler.stepped)
            if stopwatch.steps == 3:
                self._describe()
            self._enter(stopwatch.span, forward_follows=not self._datasets)
        elif stopwatch.span.phase == OPTIMIZER:
            self._enter(Span(OTHER))

    def _describe(self) -> None:
        stopwatch.facts["stage"] = point_to_point.stage()
        if stopwatch.device is not None and (model := self._model()) is not None:
            stopwatch.facts.update(guarded("MFU", flop_facts, model, stopwatch.device) or {})

    def _enter(self, span: Span, *, forward_follows: bool = True) -> None:
        if span is not stopwatch.span:
            stopwatch.switch(span)
        if forward_follows and (stopwatch.marks is not None or stopwatch.listener) and span.phase == OTHER:
            activity.await_forward()

    def _trains_again(self) -> bool:
        return bool(getattr(self._evaluated(), "training", False))


def _trains_here() -> bool:
    return threading.get_ident() == stopwatch.thread


def _mark_end_of_graph(_gradients: Any) -> None:
    """Autograd runs its final callbacks in order. Those of DDP and FSDP come later, and wait for the other ranks."""
    engine = sys.modules["torch"].autograd.Variable._execution_engine  # noqa: SLF001
    guarded(FEATURE, engine.queue_callback, lambda: guarded(FEATURE, stopwatch.enter, WAIT))


tracker = Phases()
os.register_at_fork(after_in_child=lambda: Phases.__init__(tracker))


def instrument(torch: Any) -> None:
    activity.on_forward = lambda model, inputs: guarded(FEATURE, tracker.forward, model, inputs)
    if torch.__version__ >= "2.3":
        parallel, name = torch.nn.parallel.DistributedDataParallel, "_distributed_broadcast_coalesced"
        setattr(parallel, name, waiting(getattr(parallel, name)))
        point_to_point.timed = waiting


def marked(phase: str) -> None:
    if phase in APART or stopwatch.span.phase == SAVE:
        guarded(FEATURE, tracker.marked, phase)
    if phase == "exit":
        guarded(profiles.FEATURE, profiles.profiler.end)


def evaluate(original: Callable[..., Any], model: Any, /) -> Any:
    guarded(FEATURE, tracker.evaluates, model)
    return original(model)


def read(iterator: Any, dataset: Any, function: Callable[..., Any], *arguments: Any) -> Any:
    """Count a call of a DataLoader's iterator as data."""
    following, batch = guarded(FEATURE, tracker.fetching, iterator, id(dataset)), None
    try:
        return (batch := function(*arguments))
    finally:
        if following is not None:
            guarded(FEATURE, tracker.fetched, following, batch)
