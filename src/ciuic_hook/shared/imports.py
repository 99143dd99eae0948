"""Runs code right after the program imports a module, without importing it."""

from __future__ import annotations

import sys

from ciuic_hook.shared.log import attempt, note

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

_waiting: dict[str, list[Callable[[ModuleType], object]]] = {}
_noted: set[str] = set()


def after_import(module_name: str, callback: Callable[[ModuleType], object]) -> None:
    """Call `callback(module)` once, before the importer gets the module; at once if it is already imported.

    Callbacks run in the order of registration. An error in one is noted and does not reach the program.
    """
    if module_name in sys.modules:
        _call(module_name, callback)
        return
    _waiting.setdefault(module_name, []).append(callback)
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


def _call(name: str, callback: Callable[[ModuleType], object]) -> None:
    try:
        callback(sys.modules[name])
    except Exception as error:
        text = f"part of the support for {name} is off: {type(error).__name__}: {error}"
        if text not in _noted:  # several adapters may miss the same name
            _noted.add(text)
            note(text)


class _Finder:
    """Lets the other finders find the module, and watches the loader that they return."""

    def __init__(self) -> None:
        self._searching: set[str] = set()  # another finder may delegate to all finders too

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _waiting or name in self._searching:
            return None
        self._searching.add(name)
        try:
            for finder in list(sys.meta_path):
                spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
                if spec is not None:
                    attempt(f"watching the import of {name}", _watch, spec.loader, name)
                    return spec
            return None
        finally:
            self._searching.discard(name)


def _watch(loader: Any, name: str) -> None:
    """The loader keeps its identity and type, which `importlib.resources` and others inspect."""
    if loader is None:  # a mere folder of that name
        return
    execute = loader.exec_module

    def exec_module(module: ModuleType) -> None:
        execute(module)
        if module.__name__ == name:  # a loader may serve several modules
            for callback in _waiting.pop(name, ()):
                _call(name, callback)

    loader.exec_module = exec_module


_finder = _Finder()
