"""The DeepSpeed engine: the NaN monitor, and progress and checkpoints of a program that drives it itself."""

from __future__ import annotations

import os
import re
import sys
import weakref
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from ciuic_hook.adapters.common import loss as _loss
from ciuic_hook.adapters.common import program_saves
from ciuic_hook.adapters.common.program_saves import FEATURE as _RECORDING
from ciuic_hook.adapters.common.program_saves import Call, Observer
from ciuic_hook.adapters.common.save_on_request import renamer, repeater
from ciuic_hook.adapters.common.steps import TAKEOVER_CALLS as _TAKEOVER_CALLS
from ciuic_hook.adapters.torch import phases
from ciuic_hook.adapters.torch.instrument import inside
from ciuic_hook.resume.run_context import current_context
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.patching import wrap_all
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt, guarded
from ciuic_hook.shared.measuring.stopwatch import FEATURE as _TIMING
from ciuic_hook.shared.programs import OBSERVED
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.saves.ledger import ENGINE

_FEATURE = "DeepSpeed progress"


class _Follower:
    """Follows the first engine that trains. Another one takes over once that has stood still for many calls.

    Between the engine's calls the phase is unknown.
    """

    def __init__(self) -> None:
        self._training: StepReporter | None = None
        self._engine = 0  # its id: a reference would keep the model in memory
        self._passed_over = 0

    def trains(self, engine: Any, phase: Phase, loss: Any = None) -> None:
        holder = StepReporter.holder
        if holder is not None and holder is not self._training:
            if holder.framework not in OBSERVED:
                return
            holder = None
        if holder is not None and id(engine) != self._engine and self._passed_over < _TAKEOVER_CALLS:
            self._passed_over += 1
            return
        if holder is None or id(engine) != self._engine:
            self._training, self._engine = StepReporter.open("deepspeed"), id(engine)
            if self._training is not None:
                self._training.begin(engine.global_steps)
        self._passed_over = 0
        if self._training is not None:
            self._training.mark(engine.global_steps, phase)
            self._training.report_tensor(loss, engine.global_steps + 1)

    def follows(self, engine: Any) -> bool:
        return id(engine) == self._engine

    def returned(self, engine: Any, loss: Any = None) -> None:
        if self._training is not None and id(engine) == self._engine:
            self._training.report_tensor(loss, engine.global_steps)
            self._training.mark(engine.global_steps, Phase.UNKNOWN)
        else:
            self.enter(Phase.UNKNOWN)

    def enter(self, phase: Phase) -> None:
        if self._training is not None:
            self._training.enter(phase)

    def forward(self, engine: Any) -> None:
        self.enter(
            Phase.FORWARD if engine.training and sys.modules["torch"].is_grad_enabled() else Phase.EVALUATE
        )


_follower = _Follower()


@cache
def instrument(module: Any) -> None:
    arounds: dict[str, Callable[..., Any]] = {
        "__init__": _construct,
        "forward": _forward,
        "backward": _backward,
        "step": _step,
        "_take_model_step": _update,
        "save_checkpoint": _save,
        "load_checkpoint": _load,
    }
    if hasattr(module.DeepSpeedEngine, "load_module_state_dict"):
        arounds["load_module_state_dict"] = _load_module
    wrap_all(module.DeepSpeedEngine, arounds)


@cache
def instrument_pipeline(module: Any) -> None:
    wrap_all(
        module.PipelineEngine, {"train_batch": _train_batch, "eval_batch": partial(_during, Phase.EVALUATE)}
    )


def _construct(original: Callable[..., None], engine: Any, /, *args: Any, **kwargs: Any) -> None:
    original(engine, *args, **kwargs)
    if getattr(engine, "basic_optimizer", None) is not None:  # a frozen reference model has none
        watch.run(watch.ignore, engine.basic_optimizer)
        watch.run(watch.add, engine)
    program_saves.tell(ENGINE, lambda observer: observer.report(ENGINE, serial=0))


def _update(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    inside.add("engine")
    try:
        result = original(engine, *args, **kwargs)
    finally:
        inside.discard("engine")
    watch.run(_updated, engine)
    program_saves.tell(ENGINE, Observer.stepped, None)
    guarded(_TIMING, phases.tracker.updated, engine)
    return result


def _updated(engine: Any) -> None:
    overflow = (
        getattr(engine.optimizer, "overflow", False) is True
    )  # the norm is then that of the step before
    watch.norm(float("inf") if overflow else engine.get_global_grad_norm())
    watch.updated(engine)


def _forward(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.forward, engine)
    result = original(engine, *args, **kwargs)
    attempt(_FEATURE, _follower.enter, Phase.UNKNOWN)
    return result


def _backward(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(
        _FEATURE, _follower.trains, engine, Phase.BACKWARD, loss := args[0] if args else kwargs.get("loss")
    )
    attempt(_loss.FEATURE, _loss.scaling, loss)
    return original(engine, *args, **kwargs)


def _step(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    before = attempt(_FEATURE, getattr, engine, "global_steps")
    attempt(_FEATURE, _follower.trains, engine, Phase.OPTIMIZER)
    result = original(engine, *args, **kwargs)
    attempt(_FEATURE, _follower.returned, engine)
    _between_steps(engine, before)
    return result


def _train_batch(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.trains, engine, Phase.FORWARD)
    loss = original(engine, *args, **kwargs)
    attempt(_FEATURE, _follower.returned, engine, loss)
    _between_steps(engine, None)
    return loss


def _between_steps(engine: Any, before: int | None) -> None:
    step = attempt(_FEATURE, getattr, engine, "global_steps")
    if step != before and _follower.follows(engine):
        repeater.between_steps(ENGINE, step)


def _describe(owner: Callable[[], Any], save_dir: Any, tag: Any, run: Callable[..., Any] | None) -> Call:
    """`run` repeats the call, unless it has state that only the program knows."""
    step, folder = owner().global_steps, os.path.abspath(save_dir)
    (parent, name), tag = os.path.split(folder), f"global_step{step}" if tag is None else str(tag)
    call = Call(ENGINE, os.path.join(folder, tag), step, one_folder=not owner().use_node_local_storage())
    rename, retag = renamer(name, step), renamer(tag, step)
    if run is not None and (rename or retag) and not re.search("epoch|best|final", f"{name}/{tag}"):
        call.run = lambda: run(owner(), folder, tag)
        call.again = lambda other: _describe(
            owner,
            os.path.join(parent, rename(other)) if rename else folder,
            retag(other) if retag else tag,
            run,
        )
    return call


def _is_decoupled(engine: Any) -> bool:
    return bool(getattr(engine.checkpoint_engine, "is_decoupled", bool)())


def _save(
    original: Callable[..., Any], engine: Any, /, save_dir: Any, tag: Any = None, *args: Any, **kwargs: Any
) -> Any:
    run = partial(original, engine, save_dir, tag, *args, **kwargs)  # ends with a barrier
    if attempt(_RECORDING, _is_decoupled, engine):
        program_saves.tell(ENGINE, Observer.cannot_see_end)
    if program_saves.nested():
        return run()
    stateless = not (args[0] if args else kwargs.get("client_state"))
    again = (lambda *given: original(*given, *args, **kwargs)) if stateless else None
    return program_saves.save(attempt(_RECORDING, _describe, weakref.ref(engine), save_dir, tag, again), run)


def _load(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    if program_saves.nested():
        return original(engine, *args, **kwargs)
    with program_saves.outermost(Phase.LOAD):
        result = original(engine, *args, **kwargs)
    if result and result[0]:
        program_saves.tell(ENGINE, _loaded, engine, result[0])
    return result


def _loaded(observer: Observer, engine: Any, file: str) -> None:
    save, run = observer.loaded(ENGINE, file, engine.global_steps), type(engine).save_checkpoint
    repeater.resumed(save, _describe(weakref.ref(engine), *os.path.split(os.path.dirname(file)), run))


def _load_module(original: Callable[..., Any], engine: Any, /, *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("strict") and attempt("resuming PEFT", _lacks_only_frozen, engine.module, kwargs):
        kwargs["strict"] = False
    return original(engine, *args, **kwargs)


def _lacks_only_frozen(model: Any, kwargs: dict[str, Any]) -> bool:
    """Trainer leaves the base weights of a PEFT model out, and before 4.38 demands them when it resumes."""
    job, saved = current_context(), kwargs.get("checkpoint", {}).get("module") or kwargs.get("state_dict")
    if job is None or not job.depth or not saved or not hasattr(model, "peft_config"):
        return False
    frozen = {name for name, item in model.named_parameters(remove_duplicate=False) if not item.requires_grad}
    return bool(model.state_dict().keys() ^ saved.keys() <= frozen)


def _during(phase: Phase, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    attempt(_FEATURE, _follower.enter, phase)
    result = original(*args, **kwargs)
    attempt(_FEATURE, _follower.enter, Phase.UNKNOWN)
    return result
