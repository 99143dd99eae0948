"""A loop on Lightning's Fabric: its loss and its checkpoints. Their state is the program's, so no save is repeated."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from ciuic_hook._log import attempt
from ciuic_hook.adapters import _observed
from ciuic_hook.adapters._dcp import _only_weights
from ciuic_hook.adapters._observed import FEATURE, Call, Observer
from ciuic_hook.adapters._steps import steps
from ciuic_hook.patching import _wrap_all
from ciuic_hook.resume._entries import FABRIC


@cache
def instrument(module: Any) -> None:
    _wrap_all(module.Fabric, {"setup": _trains, "backward": _trains, "save": _save, "load": _load})


def _trains(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    _observed.tell(FABRIC, Observer.announce, FABRIC)
    return original(*args, **kwargs)


def _save(original: Callable[..., Any], own: Any, /, path: Any, state: Any, *args: Any, **kwargs: Any) -> Any:
    run = partial(original, own, path, state, *args, **kwargs)  # ends with a barrier
    engine = hasattr(own.strategy, "zero_stage_3")  # DeepSpeed's adapter sees that save
    if engine or "://" in str(path) or _observed.nested() or not _observed.observer(FABRIC):
        return run()
    bare = bool(attempt(FEATURE, _only_weights, state))
    return _observed.save(Call(FABRIC, os.path.abspath(str(path)), steps.step, weights_only=bare), run)


def _load(original: Callable[..., Any], own: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
    result = original(own, path, *args, **kwargs)
    _observed.tell(FABRIC, Observer.loaded, FABRIC, str(path))
    return result
