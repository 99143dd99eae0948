"""Writes recorded values back into a training's objects. A collection is restored whole or not at all."""

from __future__ import annotations

import contextlib
import pickle
import time
from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from typing import Any

from ciuic_hook.runtime.generators import set_state
from ciuic_hook.shared.verification.tensors import local
from ciuic_hook.verification import attributes
from ciuic_hook.verification import reachable as kinds
from ciuic_hook.verification.attributes import ABSENT
from ciuic_hook.verification.pickles import load_plain
from ciuic_hook.verification.reachable import Node, Path, Reachable


class Restorer:
    """Writes recorded values into live objects. It skips what it cannot restore; the caller compares again."""

    def __init__(
        self, live: Reachable, nodes: Mapping[Path, Node], tensors: Mapping[Path, Any], device: Any
    ) -> None:
        self._live, self._nodes, self._tensors, self._device = live, nodes, tensors, device
        self._objects = dict(live.objects)
        self._children: dict[Path, dict[Any, None]] = defaultdict(dict)  # that lead to a wanted path
        self._wanted: Collection[Path] = ()
        self._made: Collection[Path] = ()

    def restore(self, paths: Collection[Path], made: Mapping[Path, Any]) -> None:
        """`made`: objects that are to take their places."""
        self._wanted, self._made = set(paths), made
        self._objects.update(made)
        for path in (*paths, *made):
            for depth, key in enumerate(path):
                self._children[path[:depth]][key] = None
        for root in self._children[()]:
            with contextlib.suppress(Exception):
                self._value((root,))
        for path, place in self._live.variables.items():
            with contextlib.suppress(Exception):
                if path[1] in self._children[path[:1]] and isinstance(place, dict):
                    place[path[1]] = self._value(path)
                elif path[1] in self._children[path[:1]]:
                    place.cell_contents = self._value(path)

    def _value(self, path: Path) -> Any:
        """The live object with the recorded content, or else a new one. Raises if there is neither."""
        if path in self._made or (path not in self._wanted and not self._children[path]):
            return self._objects[path]
        now = self._live.nodes.get(path, (None,))
        node = self._nodes[path] if path in self._wanted else now
        live: Any = ABSENT if now[0] == kinds.ALIAS else self._objects.get(path, ABSENT)
        if node[0] == kinds.VALUE:
            live = node[1]
        elif node[0] == kinds.IGNORED:  # in a list it is history; elsewhere the timer starts again
            live = node[1] if int in map(type, path) else getattr(time, node[2], float)()
        elif node[0] == kinds.ALIAS:
            live = self._objects[node[1]]
        elif node[0] == kinds.MEMBER:
            live = _class(node[1], live)[node[2]]
        elif node[0] == kinds.RANDOM:
            set_state(live, pickle.loads(node[1]))  # noqa: S301 - from the run's private files
        elif node[0] == kinds.TENSOR:
            live = self._tensor(path, node, now)
        elif node[0] == kinds.STATEFUL:
            live.load_state_dict(self._value((*path, "")))
        elif node[0] in {kinds.DICT, kinds.LIST, kinds.VALUES, kinds.PLAIN}:
            live = self._collection(path, node, live)
        else:
            from_factory = path not in self._live.nodes and node == (kinds.OBJECT, kinds.name_of(type(live)))
            live = self._object(path, node, live if node == now or from_factory else ABSENT)
        self._objects[path] = live
        return live

    def _tensor(self, path: Path, node: Node, now: Node) -> Any:
        saved, target = self._tensors[path], None
        if now == node:
            target = local(self._live.tensors[path])
        if target is not None and (target.dtype == saved.dtype or node[2] == "parameter"):
            with contextlib.suppress(RuntimeError):  # its elements share memory
                target.detach().copy_(saved)
                return self._objects[path]
        if node[2] == "parameter" or (node[2] == "buffer" and path not in self._live.nodes):
            raise ValueError("only the program can register it")
        device = getattr(self._live.tensors.get(path), "device", None) if node[2] == "buffer" else None
        copy = saved.to("cpu" if node[2] in {"cpu", "array"} else device or self._device, copy=True)
        return copy.numpy() if node[2] == "array" else copy

    def _object(self, path: Path, node: Node, live: Any) -> Any:
        if live is ABSENT:
            live = (cls := _class(node[1], live)).__new__(cls)
            for child in (item for item in self._nodes if item[:-1] == path):
                attributes.write(live, child[-1], self._value(child))
            return live
        for name in self._children[path]:
            with contextlib.suppress(Exception):
                child = (*path, name)
                if (value := self._value(child)) is not self._live.objects.get(child, ABSENT):
                    attributes.write(live, name, value)
        return live

    def _collection(self, path: Path, node: Node, live: Any) -> Any:
        kind, name, keys, longest = node
        cls = _class(name, live)
        if type(live) is not cls and not issubclass(cls, (tuple, frozenset)):
            if issubclass(cls, defaultdict):
                raise ValueError("its factory is unknown")
            live = cls(maxlen=longest) if issubclass(cls, deque) else cls()
        if kind == kinds.DICT:
            return self._dict(path, keys, live)
        if kind == kinds.LIST:
            items = [self._value((*path, key)) for key in keys]
        else:
            items = load_plain(keys) if kind == kinds.PLAIN else keys
        if issubclass(cls, (tuple, frozenset)):
            return cls(*items) if hasattr(cls, "_fields") else cls(items)
        live.clear()
        (live.extend if hasattr(live, "extend") else live.update)(items)
        return live

    def _dict(self, path: Path, keys: Collection[Any], live: Any) -> Any:
        own, items = dict(zip(kinds.keys_of(live), live)), {}
        for key in keys:
            child = (*path, key)
            if key not in own and self._nodes[child] in ((kinds.HANDLE,), (kinds.IGNORED,)):
                continue
            if key not in own and isinstance(live, defaultdict) and live.default_factory:
                self._objects[child] = live.default_factory()
            items[own[key] if isinstance(key, range) else key] = self._value(child)
        for key in set(own.values()).difference(items):
            del live[key]
        for key, item in items.items():
            live[key] = item
        return live


def _class(name: tuple[str, str], live: Any) -> Any:
    if kinds.name_of(type(live)) == name:
        return type(live)
    return attributes.find_class(*name)
