"""Records what a training has made since it began, and makes it again: modules, layers, hooks and other objects.

One pickle holds them all. It refers by their paths to the objects that the new process has too, and to tensors.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from ciuic_hook.verification import reachable as kinds
from ciuic_hook.verification.attributes import (
    HOOKS,
    LAYERS,
    REGISTRIES,
    TRAINABLE,
    is_scripts,
    parts_of,
)
from ciuic_hook.verification.pickles import Dump, Load
from ciuic_hook.verification.reachable import Node, Path, Reachable

_Key = tuple[Path, Any]  # of an object, with None; or of a module, with the key of one of its parts
_OWN_HOOK = ""  # as the kind of a part


class CreatedObjects:
    """Records and recreates what a training has made since `first`. What cannot be pickled differs on a resume."""

    def __init__(self, first: Reachable) -> None:
        self._nodes = first.nodes
        self._parts = {path: _kinds(parts_of(item)) for path, item in first.modules.items()}
        self._works: dict[_Key, bool] = {}

    def record(self, live: Reachable, changed: set[Path]) -> dict[str, Any]:
        found: dict[_Key, Any] = {}
        removed: list[_Key] = []
        for path in sorted((path for path in changed if self._is_made(path, live)), key=len):
            if not any((path[:depth], None) in found for depth in range(2, len(path))):
                found[path, None] = live.objects[path]
        for path in self._parts.keys() & live.modules.keys():
            if any((*path, name) in changed for name in (HOOKS, LAYERS, TRAINABLE)):
                parts, first = parts_of(live.modules[path]), self._parts[path]
                new = [key for key, kind in _kinds(parts).items() if first.get(key) != kind]
                layers = tuple(f"{layer}.{name}.".lstrip(".") for layer, at, name in new if at == "_modules")
                gone = [key for key in first.keys() - parts.keys() if not f"{key[0]}.".startswith(layers)]
                if all("hooks" in key[1] for key in gone):  # pruning, for one, replaces a parameter by others
                    found |= {(path, key): parts[key] for key in new if not f"{key[0]}.".startswith(layers)}
                    removed += [(path, key) for key in gone if first[key] == _OWN_HOOK]
        if (
            not (found := {key: item for key, item in found.items() if self._works.get(key, True)})
            and not removed
        ):
            return {}
        dump = partial(_dump, self._references(live))
        self._works |= {key: bool(dump({key: found[key]})) for key in found.keys() - self._works.keys()}
        found = {key: item for key, item in found.items() if self._works[key]}
        return {"pickle": dump(found), "removed": removed, "parts": any(part for _, part in found)}

    def _is_made(self, path: Path, live: Reachable) -> bool:
        """Whether a restore would have neither the object nor a way to construct it."""
        node, first = live.nodes[path], self._nodes.get(path, (None,))
        if node[:2] == first[:2] or path in live.data or path in live.variables:
            return node[:2] != first[:2] and path in live.modules
        item = live.objects[path]
        if node[0] == kinds.HANDLE:
            return type(item).__name__ == "RemovableHandle"
        if node[0] == kinds.DICT:
            return hasattr(item, "default_factory")
        new = node[0] in {kinds.STATEFUL, kinds.RANDOM} and node[0] != first[0]
        return new or node == (kinds.OBJECT, None) or (node[0] == kinds.OPAQUE and bool(node[1]))

    def _references(self, live: Reachable) -> dict[int, tuple[Any, ...]]:
        """By id. "new" is copied, but must then also be the object at its path."""
        found: dict[int, tuple[Any, ...]] = {}
        for path, item in reversed(live.objects.items()):
            node = live.nodes[path]
            if node[0] in {kinds.VALUE, kinds.IGNORED, kinds.MEMBER} or isinstance(item, (tuple, type)):
                continue
            if self._is_old(path, node):
                found[id(item)] = ("old", path)
            elif node[0] == kinds.TENSOR and node[2] != "array":
                found[id(item)] = ("tensor", path, node[2], item.requires_grad, item.device.type)
            elif node[0] != kinds.ALIAS and found.get(id(item), ("new",))[0] == "new":
                found[id(item)] = ("new", path)
        found |= {id(it): ("cell", path) for path, it in live.variables.items() if path in self._nodes}
        for path in self._parts.keys() & live.modules.keys():
            for name, layer in live.modules[path].named_modules():
                parent, _, own = name.rpartition(".")
                if not name or self._parts[path].get((parent, "_modules", own)) == type(layer).__qualname__:
                    registries = vars(layer).keys() & REGISTRIES
                    found |= {id(vars(layer)[it]): ("layer", path, name, it) for it in registries}
                    found[id(layer)] = ("layer", path, name, "")
        return found

    def _is_old(self, path: Path, node: Node) -> bool:
        first = self._nodes.get(path, (None,))
        return first[0] == node[0] and (
            node[0] in {kinds.DICT, kinds.LIST, kinds.VALUES} or first[:2] == node[:2]
        )

    def restore(
        self, record: Mapping[str, Any], live: Reachable, tensors: Mapping[Path, Any], device: Any
    ) -> dict[Path, Any]:
        """Registers the parts of modules, and returns the other objects by their paths."""
        torch, made = sys.modules["torch"], dict[Path, Any]()

        def resolve(reference: tuple[Any, ...]) -> Any:
            kind, path, *more = reference
            if kind == "layer":
                layer = live.modules[path].get_submodule(more[0])
                return vars(layer)[more[1]] if more[1] else layer
            if kind == "tensor" and path not in tensors:  # a lazy layer's, which the checkpoint has filled
                return live.tensors[path]
            if kind == "tensor" and path not in made:
                copy = tensors[path].detach().to("cpu" if more[2] == "cpu" else device, copy=True)
                made[path] = torch.nn.Parameter(copy, more[1]) if more[0] == "parameter" else copy
            return {"tensor": made, "cell": live.variables, "old": live.objects}[kind][path]

        try:
            load = Load(record["pickle"], resolve)
            found, others = load.load(), load.load()
        except Exception:  # the comparison names what is missing
            return {}
        extra = [  # from callbacks that a resume has repeated
            (path, key)
            for path in self._parts.keys() & live.modules.keys()
            for key, kind in _kinds(parts_of(live.modules[path])).items()
            if kind == _OWN_HOOK and key not in self._parts[path]
        ]
        for path, (layer, registry, name) in (*record["removed"], *extra):
            with contextlib.suppress(AttributeError, KeyError):
                del resolve(("layer", path, layer, registry))[name]
        for (path, part), item in found.items():
            with contextlib.suppress(AttributeError, KeyError):
                if part is not None:
                    _register(resolve(("layer", path, part[0], "")), part[1], part[2], item)
        return {**made, **others, **{path: item for (path, part), item in found.items() if part is None}}


def _dump(references: Mapping[int, tuple[Any, ...]], objects: dict[_Key, Any]) -> bytes:
    """Empty if it fails."""
    copied: dict[Path, Any] = {}

    def refer(item: Any) -> object:
        if (found := references.get(id(item))) and found[0] == "new":
            copied[found[1]] = item
            return None
        return found

    try:
        (dump := Dump(refer)).dump(objects)
        dump.dump(dict(copied))
    except Exception:
        return b""
    return dump.file.getvalue()


def _kinds(parts: Mapping[Any, Any]) -> dict[Any, str]:
    return {
        key: _OWN_HOOK if "hooks" in key[1] and is_scripts(it) else type(it).__qualname__
        for key, it in parts.items()
    }


def _register(layer: Any, registry: str, name: Any, item: Any) -> None:
    vars(layer)[registry][name] = item
    if isinstance(name, str):
        vars(layer).pop(name, None)  # it was None, which would hide the part
    else:  # a later hook must not get the same key
        handles = sys.modules["torch.utils.hooks"].RemovableHandle
        handles.next_id = max(handles.next_id, name + 1)
