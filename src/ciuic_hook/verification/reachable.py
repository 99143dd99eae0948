"""Describes everything that can be reached from a training's objects. Runs no code of theirs but `state_dict`."""

from __future__ import annotations

import contextlib
import pickle
import sys
from argparse import Namespace
from array import array
from collections import UserDict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum
from functools import partial
from itertools import islice
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from ciuic_hook.runtime.generators import has_too_many, state_of
from ciuic_hook.shared.verification.tensors import local
from ciuic_hook.verification import attributes, pickles
from ciuic_hook.verification.attributes import (
    ABSENT,
    FRAMEWORKS,
    LIBRARIES,
    facts_of,
    is_script,
    package,
)
from ciuic_hook.verification.iterators import Place, is_input

Path = tuple[Any, ...]  # the name of a root, then attributes, keys and indices
Node = tuple[Any, ...]  # one of these kinds, and what follows it
VALUE = "value"  # a number, text or flag
VALUES = "values"  # the class and content of a collection of those
PLAIN = "plain"  # the same for a large or nested one, with its content pickled
MEMBER = "member"  # the class and name of an enumeration's member
TENSOR = "tensor"  # its local shape, and "parameter", "buffer", "array" or its device's type
RANDOM = "random"  # a generator's state
ALIAS = "alias"  # the path at which the same object was found first
DICT, LIST, OBJECT = "dict", "list", "object"  # the class; for the first two also the keys and `maxlen`
STATEFUL = "stateful"  # its only child is its `state_dict`
OPAQUE, ITERATOR = "opaque", "iterator"  # these cannot be read
HANDLE, IGNORED = "handle", "ignored"  # these are no training state; a time has its value and clock

_COLLECTIONS = (dict, UserDict, list, tuple, deque, set, frozenset, bytearray)
_SCALARS = {type(None), bool, int, float, str, bytes}
# The limits of one attribute. A collection that begins with more than _FEW items is probably data.
_FEW, _AT_FIRST, _LARGEST, _DEEPEST = 1024, 20_000, 100_000, 32  # then nodes, and levels
_ADDRESS, _GLANCED = 1 << 40, 1 << 18
_CLOSES = ("close", "shutdown", "release", "remove", "join", "finish", "stop", "synchronize", "put")


class _TooLarge(BaseException):
    """An attribute has used up its nodes."""


class Reachable:
    """Describes a training's objects by path, parents first. Do not keep it: it refers to the program's tensors."""

    def __init__(
        self,
        roots: Mapping[str, Any],
        ignored: Collection[Any] = (),
        data: Collection[Path] | None = None,
        variables: Iterable[tuple[str, str, Any]] = (),
    ) -> None:
        """`data`: that of the training's first description."""
        self.nodes: dict[Path, Node] = {}
        self.objects: dict[Path, Any] = {}
        self.tensors: dict[Any, Any] = {}  # by path
        self.variables: dict[Path, Any] = {}  # the dict or cell of each
        self.modules: dict[Path, Any] = {}
        self.glances: dict[Path, int] = {}  # of what is not read: a change shows within this process
        self.places: dict[Path, Place] = {}  # of iterators
        self.passed: set[Path] = set()  # beyond a limit
        self.bookkeeping: set[Path] = set()
        self.data, self._first = set(data or ()), data is None  # not described item by item
        self._room, self._end = _AT_FIRST if self._first else _LARGEST, 0
        self._torch, self._numpy = sys.modules["torch"], sys.modules.get("numpy")
        self._ignored = set(map(id, ignored))
        self._buffers: set[int] = set()
        self._roots = {id(item): (name,) for name, item in reversed(list(roots.items()))}
        self._seen: dict[object, Path] = dict(self._roots.items())
        self._packages = {package(cls) for item in roots.values() for cls in type(item).__mro__} - FRAMEWORKS
        self._code: dict[Any, None] = {}  # classes and functions whose variables count too
        for name, item in roots.items():
            self._add((name,), item, timed=False)
            self._room += 4 * len(self.tensors) if name == next(iter(roots)) else 0  # for copies of the model
        self._add_places(variables)
        done = 0
        while pending := list(self._code)[done:]:
            done += len(pending)
            for item in pending:
                self._add_variables(item)
        attributes.forget_functions()

    def _add_places(self, variables: Iterable[tuple[str, str, Any]]) -> None:
        for scope, name, place in variables:
            if (path := (scope.strip("_"), name)) not in self.nodes:
                self.variables[path] = place
                if (value := attributes.read_variable(place, name)) is not ABSENT:
                    self._add(path, value, timed=True)

    def _add_variables(self, code: Any) -> None:
        for function in facts_of(code).functions if isinstance(code, type) else [code]:
            self._add_places(attributes.variables(function))
        if isinstance(code, type) and is_script(code.__module__) and attributes.of_object(code):
            root = (f"class {code.__name__}",)
            self.objects[root] = code
            self._parent(root, (OBJECT, None), attributes.of_object(code), timed=True)

    def _add(self, path: Path, value: Any, *, timed: bool) -> None:
        if self._end and len(self.nodes) > self._end:
            raise _TooLarge
        self.objects[path] = value
        kind: Any = type(value)
        if issubclass(kind, self._torch.Tensor):
            self.nodes[path] = self._tensor(path, value)
        elif clock := attributes.clock_of(value, timed=timed):
            self.nodes[path] = (IGNORED, value, clock)
            if clock == "monotonic":  # any number may look like one
                self._note_passed(path, value)
        elif isinstance(path[-1], str) and attributes.describes_process(path[-1], kind):
            self.nodes[path] = (IGNORED, value, "") if kind is float else (IGNORED,)
            self._note_passed(path, value)
        elif kind in _SCALARS or (self._numpy and issubclass(kind, self._numpy.generic)):
            self.nodes[path] = (VALUE, value)
        elif id(value) in self._ignored or len(path) > _DEEPEST:
            self.nodes[path] = (OPAQUE, "")
            self.passed.update([path] * (len(path) > _DEEPEST))
        else:
            try:
                self.nodes[path] = self._within_limit(path, value, timed=timed)
            except Exception:  # another thread changes it, or its `state_dict` fails
                self.nodes[path], self.glances[path] = (IGNORED,), glance(value)

    def _note_passed(self, path: Path, value: Any) -> None:
        """Of a value that is recognized as no state by its name or size."""
        if path[1:2] and path[1] not in facts_of(type(self.objects.get(path[:1]))).of_libraries:
            self.glances[path] = glance(value)

    def _within_limit(self, path: Path, value: Any, *, timed: bool) -> Node:
        """An attribute that is too large is forgotten, and leaves the others as they would be without it."""
        if path in self.data:
            return self._large(path, value)
        if self._end or len(path) == 1 or isinstance(value, self._torch.nn.Module):
            return self._composite(path, value, timed=timed)
        tables: list[dict[Any, Any]] = [self.nodes, self.objects, self.tensors, self.modules, self.glances]
        sizes, self._end = (
            [(it, len(it)) for it in (*tables, self.places, self._seen)],
            len(self.nodes) + self._room,
        )
        try:
            return self._composite(path, value, timed=timed)
        except _TooLarge:
            for table, size in sizes:
                while len(table) > size:
                    table.popitem()
            return self._large(path, value)
        finally:
            self._end = 0

    def _large(self, path: Path, value: Any) -> Node:
        self.data.add(path)
        if (node := _plain(value)) is not None:
            return node
        self.passed.add(path)
        self.glances[path] = glance(value)
        return (OPAQUE, len(value) if isinstance(value, _COLLECTIONS) else 0)

    def _tensor(self, path: Path, value: Any, kind: str = "") -> Node:
        if value.grad_fn is not None and value.dim() and self.nodes.get(path[:-1], (OBJECT,))[0] == OBJECT:
            return (IGNORED,)  # an activation
        if (part := local(value)) is None:
            if not value.requires_grad and value.layout is not self._torch.strided:
                self.glances[path] = glance(value)
            return (IGNORED,)
        shape = (*part.shape,)
        if (first := self._seen.setdefault((part.data_ptr() or path, shape), path)) is not path:
            return (ALIAS, first)
        self.tensors[path] = value
        kind = "buffer" if id(value) in self._buffers else kind
        parameter = isinstance(value, self._torch.nn.Parameter)
        return (TENSOR, shape, kind or ("parameter" if parameter else part.device.type))

    def _composite(self, path: Path, value: Any, *, timed: bool) -> Node:
        kind, numpy = type(value), self._numpy
        if issubclass(kind, Enum):
            return (MEMBER, name_of(kind), value.name)
        if numpy and kind is numpy.ndarray and value.flags.writeable:
            return self._tensor(path, self._torch.from_numpy(value), "array")
        if (state := state_of(value)) is not None:
            return (RANDOM, pickle.dumps(state))
        collection = issubclass(kind, _COLLECTIONS)
        if not (collection or self._is_readable(value)):
            return self._unreadable(path, value)
        if not issubclass(kind, tuple) and (first := self._seen.setdefault(id(value), path)) != path:
            return (ALIAS, first)
        return self._collection(path, value, timed=timed) if collection else self._object(path, value)

    def _is_readable(self, value: Any) -> bool:
        """A loader's position is not restored from here, as the framework skips its batches too."""
        kind, data = type(value), self._torch.utils.data
        if issubclass(kind, self._torch.nn.Module):
            return True
        if issubclass(kind, (data.DataLoader, data.Sampler, data.IterableDataset, FunctionType, MethodType)):
            return False
        if hasattr(kind, "load_state_dict"):
            return not hasattr(kind, "__iter__")
        own = package(kind) in self._packages or is_script(kind.__module__)
        return own or id(value) in self._roots or kind in (SimpleNamespace, Namespace)

    def _unreadable(self, path: Path, value: Any) -> Node:
        kind = type(value)
        if kind is partial:
            return self._unreadable(path, value.func)
        if kind is MethodType and is_script(str(value.__module__)):
            self._parent(path, (OBJECT, None), {"__self__": value.__self__}, timed=False)
        if kind in (FunctionType, MethodType):
            if kind is FunctionType and is_script(str(value.__module__)):
                self._code[value] = None
            return (IGNORED,) if package(value) in FRAMEWORKS else (OPAQUE, value.__qualname__)
        if issubclass(kind, Iterator) and not hasattr(kind, "fileno"):
            place = self.places[path] = Place(value)
            return (ITERATOR,) if place.exact else (IGNORED,)
        if is_input(value):
            self.places[path] = Place(value)
        if package(kind) in {"datetime", "time", "logging", "pathlib"}:
            return (IGNORED,)
        if any(hasattr(kind, name) for name in _CLOSES) and kind is not array:
            return (HANDLE,)
        if package(kind) not in FRAMEWORKS and not issubclass(kind, (type, ModuleType)):
            self.glances[path] = glance(value)
        return (OPAQUE, kind.__name__)

    def _object(self, path: Path, value: Any) -> Node:
        kind = type(value)
        facts, self._code[kind] = facts_of(kind), None
        if package(kind) in LIBRARIES and "ModelCard" in kind.__name__:
            self.bookkeeping.add(path)
        if issubclass(kind, self._torch.nn.Module):
            layers: list[Any] = []
            self.modules[path] = value
            children = attributes.of_module(value, layers)
            self._buffers.update(id(item) for layer in layers for item in vars(layer)["_buffers"].values())
            self._code.update(dict.fromkeys(map(type, layers)))
            self._ignored.update(set(map(id, layers[1:])) - self._roots.keys())
            node = self._parent(path, (OBJECT, None), children, timed=facts.timed)
            if path == ("model",) and not value.training:  # an evaluation, after which the modes return
                self.nodes[(*path, attributes.MODES)] = (IGNORED,)
            return node
        if hasattr(kind, "load_state_dict") and not hasattr(kind, "teardown"):  # Lightning's objects all do
            return self._parent(path, (STATEFUL,), {"": value.state_dict()}, timed=facts.timed)
        children = attributes.of_object(value)
        if issubclass(kind, self._torch.utils.data.Dataset) or path in {("arguments",), ("dataset",)}:
            numbers = getattr(value, "__dict__", {}).items()  # the rest is samples, caches and handles
            children = {name: it for name, it in numbers if type(it) in (int, float) and name[0] != "_"}
            children.update({name: it for name, it in numbers if state_of(it) is not None})
            self.passed.update((*path, name) for name, it in numbers if has_too_many(it))
            for name, item in numbers if is_script(kind.__module__) else ():
                self.glances.update({} if name in children else {(*path, name): glance(item)})
        return self._parent(path, (OBJECT, name_of(kind)), children, timed=facts.timed)

    def _collection(self, path: Path, value: Any, *, timed: bool) -> Node:
        name, mapping = name_of(type(value)), isinstance(value, Mapping)
        texts = (len(it) for it in (value.values() if mapping else value) if type(it) in (str, bytes))
        if self._first and len(value) > _FEW and (node := _plain(value)) is not None:
            self.data.add(path)
            return node
        if len(value) > self._room or sum(texts) > pickles.LARGEST:
            return self._large(path, value)
        if mapping:
            children = dict(zip(keys_of(value), value.values()))
            return self._parent(path, (DICT, name, (*children,), None), children, timed=timed)
        longest = getattr(value, "maxlen", None)
        if set(map(type, value)) <= _SCALARS:
            return (VALUES, name, _content(value), longest)
        if isinstance(value, (set, frozenset)):
            if (node := _plain(value)) is None:
                self.glances[path] = glance(value)
            return node or (OPAQUE, len(value))
        return self._parent(
            path, (LIST, name, range(len(value)), longest), dict(enumerate(value)), timed=timed
        )

    def _parent(self, path: Path, node: Node, children: Mapping[Any, Any], *, timed: bool) -> Node:
        self.nodes[path] = node
        for key, child in children.items():
            self._add((*path, key), child, timed=timed)
        return node


def _content(value: Any) -> Any:
    """As a built-in collection."""
    return (dict if isinstance(value, Mapping) else set if isinstance(value, (set, frozenset)) else list)(
        value
    )


def _plain(value: Any) -> Node | None:
    small = isinstance(value, _COLLECTIONS) and len(value) <= pickles.LARGEST // 2
    data = pickles.plain(_content(value)) if small else None
    return None if data is None else (PLAIN, name_of(type(value)), data, getattr(value, "maxlen", None))


def glance(value: Any, room: int = _GLANCED) -> int:
    """A cheap number that most changes of the value change, from up to `room` items. It differs between processes."""
    kind, numpy = type(value), sys.modules.get("numpy")
    if kind in _SCALARS or (numpy and issubclass(kind, numpy.generic)):
        return hash((value, value == -1))  # or -1 and -2 would be alike
    if issubclass(kind, sys.modules["torch"].Tensor):
        return hash((id(value), 0 if value.is_inference() else value._version))  # noqa: SLF001
    if kind is array or (numpy and kind is numpy.ndarray):
        return hash((value if kind is array else value.flat)[:room].tobytes())
    with contextlib.suppress(RuntimeError, TypeError):  # another thread changes it, or it has no hash
        if not (issubclass(kind, _COLLECTIONS) or kind.__dictoffset__):
            return hash(value)
        items = value if issubclass(kind, _COLLECTIONS) else vars(value)
        parts = [*islice(items.values() if isinstance(items, Mapping) else items, room)]
        if set(map(type, parts)) <= _SCALARS:
            parts.append(parts.count(-1))
        elif len(parts) <= _FEW // 4 or sys.modules["torch"].is_tensor(parts[0]):
            parts = [glance(item, room // len(parts) // 2) for item in parts]
        else:
            parts = [*map(id, parts)]
        return hash((len(items), *parts))
    return 0


def keys_of(mapping: Mapping[Any, Any]) -> list[Any]:
    """An object or its `id` is another in each process, so its position stands for it."""

    def is_plain(key: Any) -> bool:
        if type(key) is tuple:
            return all(map(is_plain, key))
        return type(key) in _SCALARS and not (type(key) is int and key > _ADDRESS)

    return [key if is_plain(key) else range(at) for at, key in enumerate(mapping)]


def name_of(cls: type) -> tuple[str, str]:
    return cls.__module__, cls.__qualname__
