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
        self._weights = {id(part) for it in modules for part in it.parameters()}
        self._shapes = [{part.shape for part in it.parameters() if part.requires_grad} for it in modules]
        self._bound = set(self._read())
        self._first: set[str] = set()
        self._first.update(self._states())

    def roots(self) -> dict[str, Any]:
        """One that was set up without a state, as by `best = None`, cannot be restored. An iterator stands for it."""
        found = self._states().items()
        return {name: it if name in self._first else iter(()) for name, it in found if name in self._bound}

    def later(self) -> list[str]:
        """Those that the loop has introduced. They may serve one step only."""
        return [name for name in self._states() if name not in self._bound]

    def _states(self) -> dict[str, Any]:
        """Of two names for one object, that from before the loop counts."""
        items = sorted(self._read().items(), key=lambda item: item[0] in self._first)
        names = {
            id(it): (name, it) for name, it in items if id(it) not in self._known and self._has_state(it)
        }
        return dict(names.values())

    def _read(self) -> dict[str, Any]:
        own = self._frame.f_locals
        found = {**self._frame.f_globals, **own}
        if type(own) is dict and sys.getrefcount(own) <= 3:
            own.clear()  # before Python 3.13, the frame keeps this copy of a function's variables
        return found

    def _has_state(self, item: Any) -> bool:
        if type(item) in (dict, OrderedDict, list):
            values = item.values() if isinstance(item, dict) else item
            if not all(map(sys.modules["torch"].is_tensor, values)) or self._weights.issuperset(
                map(id, values)
            ):
                return False
            shapes = {it.shape for it in values}
            return any(own and own <= shapes for own in self._shapes)
        return hasattr(type(item), "load_state_dict") and not any(  # a wrapper shares the groups
            getattr(item, "param_groups", ()) is getattr(it, "param_groups", None) for it in self._optimizers
        )
