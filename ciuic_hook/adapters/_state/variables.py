"""Finds state that a loop holds in its own variables and has not given to `keep`, such as an average of the weights."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import Any

from ciuic_hook._runtime.verification.attributes import is_script


class Variables:
    """Create it in a call from the loop. It holds names, so that the program can still replace or free the objects."""

    def __init__(self, modules: Collection[Any], known: Iterable[Any], optimizers: Collection[Any]) -> None:
        frame = sys._getframe()  # noqa: SLF001
        while frame.f_back and not is_script(frame.f_globals.get("__name__", "")):
            frame = frame.f_back
        self._frame, self._optimizers = frame, optimizers
        self._known = {*map(id, known), *(id(layer) for it in modules for layer in it.modules())}
        self._shapes = {part.shape for it in modules for part in (*it.parameters(), *it.buffers())}
        self._first = set(self._read())

    def roots(self) -> dict[str, Any]:
        """What the loop has made since cannot be restored. An iterator stands for it, as that is "not checked"."""
        return {name: it if name in self._first else iter(()) for name, it in self._read().items()}

    def _read(self) -> dict[str, Any]:
        own = self._frame.f_locals
        found = {**self._frame.f_globals, **own}
        if type(own) is dict and sys.getrefcount(own) <= 3:
            own.clear()  # before Python 3.13, the frame keeps this copy of a function's variables
        return {name: it for name, it in found.items() if id(it) not in self._known and self._has_state(it)}

    def _has_state(self, item: Any) -> bool:
        if type(item) in (dict, OrderedDict, list):
            values, is_tensor = (
                item.values() if isinstance(item, dict) else item,
                sys.modules["torch"].is_tensor,
            )
            return bool(item) and all(is_tensor(it) and it.shape in self._shapes for it in values)
        return hasattr(type(item), "load_state_dict") and not any(  # a wrapper shares the groups
            getattr(item, "param_groups", ()) is getattr(it, "param_groups", None) for it in self._optimizers
        )
