"""torch.distributed.checkpoint. Its state dictionary is the program's, so a save is never repeated."""

from __future__ import annotations

import os
import re
import sys
import threading
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.adapters.common import program_saves
from ciuic_hook.adapters.common.program_saves import FEATURE, Call, Observer
from ciuic_hook.adapters.common.steps import steps
from ciuic_hook.adapters.torch.instrument import instrument_saver
from ciuic_hook.runtime.patching import wrap
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.saves.ledger import DCP

_OPTIMIZER = re.compile("optim|param_groups|exp_avg")


@cache
def instrument(module: Any) -> None:
    """The saver's module, or the loader's."""
    instrument_saver(module)
    for name in ("save", "async_save", "save_state_dict", "load", "load_state_dict"):
        if hasattr(module, name):
            wrap(module, name, _load if "load" in name else _save)


def _observes() -> bool:
    main = threading.current_thread() is threading.main_thread()
    return main and not program_saves.nested() and program_saves.uses_dcp()


def _folder(args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """Empty unless it is a local folder in DCP's own format, for all ranks."""
    storage = args[1] if len(args) > 1 else kwargs.get("storage_writer") or kwargs.get("storage_reader")
    path = os.fspath(kwargs.get("checkpoint_id") or getattr(storage, "path", None) or "")
    group, size = kwargs.get("process_group"), program_saves.place()[1]
    joint = (1 if kwargs.get("no_dist") else group.size() if group else size) == size
    usual = kwargs.get("use_collectives", True) and "HuggingFace" not in type(storage).__name__
    return os.path.abspath(path) if path and "://" not in path and joint and usual else ""


def _save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """`async_save` calls `save` again, in a thread or in a child process."""
    if not _observes() or (this_process.is_child() and not (steps.trained or this_process.current())):
        return original(*args, **kwargs)
    path = attempt(FEATURE, _folder, args, kwargs)
    bare = bool(attempt(FEATURE, only_weights, args[0] if args else kwargs.get("state_dict")))
    call = Call(DCP, path, steps.step, weights_only=bare) if path else None
    return program_saves.save(call, partial(original, *args, **kwargs), _succeeded)


def only_weights(state: Any) -> bool:
    """False for any other stateful object, which may hold an optimizer."""
    if isinstance(state, Mapping):
        return all(not _OPTIMIZER.search(str(key)) and only_weights(item) for key, item in state.items())
    return isinstance(state, sys.modules["torch"].nn.Module) or not hasattr(state, "state_dict")


def _succeeded(result: Any) -> bool:
    future = getattr(result, "upload_completion", result)
    return not hasattr(future, "done") or (future.done() and not (future.cancelled() or future.exception()))


def _load(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if not _observes():
        return original(*args, **kwargs)
    with program_saves.outermost(Phase.LOAD):
        result = original(*args, **kwargs)
    path = attempt(FEATURE, _folder, args, {**kwargs, "no_dist": False, "process_group": None})
    program_saves.tell(DCP, Observer.loaded, DCP, program_saves.whole(path or os.devnull))
    return result
