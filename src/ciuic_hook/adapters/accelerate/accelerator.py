"""A loop on Accelerate: its loss, its checkpoints, and the moment between two of its steps."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

from ciuic_hook.adapters.common import program_saves
from ciuic_hook.adapters.common import steps as counting
from ciuic_hook.adapters.common.program_saves import FEATURE, Call, Observer
from ciuic_hook.adapters.common.save_on_request import renamer, repeater
from ciuic_hook.adapters.common.steps import steps
from ciuic_hook.runtime.patching import wrap_all
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.saves.ledger import ACCELERATE

_trains: Callable[[], Any] = type(None)  # the accelerator of the last backward pass


@cache
def instrument(module: Any) -> None:
    arounds = {"prepare_optimizer": _prepare, "backward": _backward, "save_state": _save, "load_state": _load}
    wrap_all(module.Accelerator, arounds)


@cache
def instrument_loaders(module: Any) -> None:
    wrap_all(module, {"DataLoaderShard.__iter__": _batches, "DataLoaderDispatcher.__iter__": _batches})


def _engine_step(accelerator: Any) -> int | None:
    wrapper = getattr(accelerator, "deepspeed_engine_wrapped", None)
    return None if wrapper is None else int(wrapper.engine.global_steps)


def _step(accelerator: Any) -> int | None:
    step = _engine_step(accelerator)
    return steps.step if step is None else step


def _prepare(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """The supervisor takes the first batch for training, and must know by then that the saves will be seen."""
    program_saves.tell(ACCELERATE, Observer.announce, ACCELERATE)
    return original(*args, **kwargs)


def _backward(original: Callable[..., Any], accelerator: Any, /, *args: Any, **kwargs: Any) -> Any:
    attempt(counting.FEATURE, _before_backward, accelerator, args[0] if args else kwargs.get("loss"))
    return original(accelerator, *args, **kwargs)


def _before_backward(accelerator: Any, loss: Any) -> None:
    global _trains  # noqa: PLW0603
    if (observer := program_saves.observer(ACCELERATE)) is not None:
        _trains = weakref.ref(accelerator)
        observer.announce(ACCELERATE)
        steps.loss(loss, accelerator.gradient_accumulation_steps)


def _batches(original: Callable[..., Iterator[Any]], loader: Any) -> Iterator[Any]:
    """When the loop asks for a batch after a step, its scheduler and its counters have moved too."""
    for batch in original(loader):
        before = attempt(counting.FEATURE, _step, _trains())
        yield batch
        accelerator = _trains()
        step = attempt(counting.FEATURE, _step, accelerator)
        if accelerator is not None and step != before and not getattr(loader, "end_of_dataloader", True):
            repeater.between_steps(ACCELERATE, step)


def _describe(owner: Callable[[], Any], folder: Any, run: Callable[[Any, str], Any], repeats: bool) -> Call:
    accelerator = owner()
    project, step = accelerator.project_configuration, _step(accelerator)
    if project.automatic_checkpoint_naming:
        folder = os.path.join(project.project_dir, "checkpoints", f"checkpoint_{project.iteration}")
    parent, name = os.path.split(path := os.path.abspath(folder))
    rename = renamer(name, step) if repeats and not project.automatic_checkpoint_naming else None
    call = Call(ACCELERATE, path, step, joint=False, shared=not project.save_on_each_node)
    call.run = lambda: run(owner(), path)
    if rename is not None and "epoch" not in os.path.basename(parent):
        call.again = lambda other: (
            owner() and _describe(owner, os.path.join(parent, rename(other)), run, True)
        )
    return call


def _save(
    original: Callable[..., Any], accelerator: Any, /, output_dir: Any = None, *args: Any, **kwargs: Any
) -> Any:
    run = partial(original, accelerator, output_dir, *args, **kwargs)
    if program_saves.nested() or not program_saves.observer(ACCELERATE):
        return run()

    def describe() -> Call:
        state = accelerator.gradient_state  # a program that saves between epochs may resume only there
        repeats = state.in_dataloader and not state.end_of_dataloader
        owner = weakref.ref(accelerator)
        return _describe(owner, output_dir, lambda it, path: original(it, path, *args, **kwargs), repeats)

    return program_saves.save(attempt(FEATURE, describe), run)


def _load(
    original: Callable[..., Any], accelerator: Any, /, input_dir: Any = None, *args: Any, **kwargs: Any
) -> Any:
    if program_saves.nested():
        return original(accelerator, input_dir, *args, **kwargs)
    with program_saves.outermost(Phase.LOAD):
        result = original(accelerator, input_dir, *args, **kwargs)
    program_saves.tell(ACCELERATE, _loaded, accelerator, input_dir)
    return result


def _loaded(observer: Observer, accelerator: Any, folder: Any) -> None:
    if folder is None:  # it has taken the highest number
        parent = os.path.join(accelerator.project_dir, "checkpoints")
        folder = os.path.join(parent, max(os.listdir(parent), key=lambda name: (len(name), name)))
    path = os.path.abspath(os.path.expanduser(folder))
    save = observer.loaded(ACCELERATE, program_saves.whole(path), _engine_step(accelerator))
    run = type(accelerator).save_state  # inside `program_saves.save`, its wrapper does nothing
    repeater.resumed(save, _describe(weakref.ref(accelerator), path, run, True))
