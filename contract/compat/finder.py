"""The import hook that serves the alias table. Every process loads it, so it imports very little."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType

from contract.compat.aliases import _ATTRIBUTES, _RENAMED, FALLBACKS, MODULES

_FALLBACKS = {MODULES.get(module, module): fallback for module, fallback in FALLBACKS.items()}


class _AliasLoader(SourceFileLoader):
    """Imports the current module under a released name. `python -m` gets its code from the base class."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MODULES[self.name])


class _FallbackLoader(SourceFileLoader):
    """Loads a module as usual, and adds its renamed names. Superseded ones are looked up on demand."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        names = vars(module)
        for released, current, methods in _RENAMED.get(self.name, ()):
            names[released] = names[current]
            _alias_methods(names[current], methods)
        if self.name in _ATTRIBUTES:
            import_module(_ATTRIBUTES[self.name])
        if self.name in _FALLBACKS:
            names["__getattr__"] = self._superseded

    def _superseded(self, name: str) -> object:
        if name == "__all__":  # for `import *`
            names = {**vars(import_module(_FALLBACKS[self.name])), **vars(sys.modules[self.name])}
            return [public for public in names if not public.startswith("_")]
        if not name.startswith("_") and hasattr(fallback := import_module(_FALLBACKS[self.name]), name):
            return getattr(fallback, name)
        raise AttributeError(f"module {self.name!r} has no attribute {name!r}")


def _alias_methods(owner: type, methods: dict[str, str]) -> None:
    """Make methods callable by their released names, and let a subclass override them by those."""

    def follow_overrides(subclass: type, /, **options: object) -> None:
        super(owner, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
        for released, current in methods.items():
            if getattr(subclass, released) is not getattr(owner, released):
                setattr(subclass, current, getattr(subclass, released))

    for released, current in methods.items():
        setattr(owner, released, getattr(owner, current))
    owner.__init_subclass__ = classmethod(follow_overrides)  # type: ignore[assignment, method-assign]


# PyYAML dumps only exact strings, and 0.1.0 returned those where there are messages now.
_YAML_MODULES = ("yaml.representer", "contract.messages.message")


class _YamlLoader(SourceFileLoader):
    """Registers messages with PyYAML as plain strings once a program has imported both."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        yaml, messages = map(sys.modules.get, _YAML_MODULES)
        if yaml and messages and hasattr(yaml, "Representer") and hasattr(messages, "Message"):
            for representer in (yaml.SafeRepresenter, yaml.Representer):
                representer.add_representer(messages.Message, lambda to, text: to.represent_str(text[:]))


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None = None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if name in MODULES and (current := find_spec(MODULES[name])) and current.origin:
            alias = ModuleSpec(name, _AliasLoader(name, current.origin), origin=current.origin)
            alias.submodule_search_locations = current.submodule_search_locations
            return alias
        if (
            (name in _FALLBACKS or name in _RENAMED or name in _ATTRIBUTES)
            and (spec := PathFinder.find_spec(name, path))
            and spec.origin
        ):
            spec.loader = _FallbackLoader(name, spec.origin)
            return spec
        if (
            name in _YAML_MODULES
            and (spec := PathFinder.find_spec(name, path))
            and type(spec.loader) is SourceFileLoader
        ):
            spec.loader = _YamlLoader(name, spec.loader.path)
            return spec
        return None


_FINDER = _Finder()


def install() -> None:
    """Add the hook once, ahead of the path finder: an upgraded checkout may still hold emptied folders."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
