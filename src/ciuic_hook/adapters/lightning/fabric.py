"""A loop on Lightning's Fabric: its loss and its checkpoints. Their state is the program's, so no save is repeated."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from ciuic_hook.adapters.common import program_saves
from ciuic_hook.adapters.common.program_saves import FEATURE, Call, Observer
from ciuic_hook.adapters.common.steps import steps
from ciuic_hook.adapters.torch.dcp import only_weights
from ciuic_hook.runtime.patching import wrap_all
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.saves.ledger import FABRIC


@cache
def instrument(module: Any) -> None:
    wrap_all(module.Fabric, {"setup": _trains, "backward": _trains, "save": _save, "load": _load})


def _trains(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    program_saves.tell(FABRIC, Observer.announce, FABRIC)
    return original(*args, **kwargs)


def _save(original: Callable[..., Any], own: Any, /, path: Any, state: Any, *args: Any, **kwargs: Any) -> Any:
    run = partial(original, own, path, state, *args, **kwargs)  # ends with a barrier
    engine = hasattr(own.strategy, "zero_stage_3")  # DeepSpeed's adapter sees that save
    if engine or "://" in str(path) or program_saves.nested() or not program_saves.observer(FABRIC):
        return run()
    bare = bool(attempt(FEATURE, only_weights, state))
    return program_saves.save(Call(FABRIC, os.path.abspath(str(path)), steps.step, weights_only=bare), run)


def _load(original: Callable[..., Any], own: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
    result = original(own, path, *args, **kwargs)
    program_saves.tell(FABRIC, Observer.loaded, FABRIC, str(path))
    return result
