"""Finds, reads and writes generators of random numbers: Python's, NumPy's or torch's."""

from __future__ import annotations

import ctypes
import itertools
import os
import pickle
import random
import sys
from collections.abc import Collection
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from ciuic_hook.verification.attributes import facts_of, is_script, read_variable, variables

FEATURE = "keeping the random numbers of the data"
_MEMBERS, _SEARCHED = 64, 4096  # of one collection, and in all


def state_of(value: Any) -> Any:
    """None if the value is no generator."""
    kind, numpy = type(value), sys.modules.get("numpy.random")
    if kind is random.Random:
        return value.getstate()
    if kind is sys.modules["torch"].Generator:
        state = value.get_state()
        return ctypes.string_at(state.data_ptr(), len(state))
    if numpy and kind in (numpy.RandomState, numpy.Generator):
        return value.get_state() if kind is numpy.RandomState else value.bit_generator.state
    return None


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    else:
        torch = sys.modules["torch"]
        generator.set_state(torch.ByteTensor(list(state)) if isinstance(state, bytes) else state)


def has_too_many(value: Any) -> bool:
    """Whether it is a collection of generators, such as one for each sample, that is too large to be searched."""
    if type(value) not in (list, tuple, dict) or len(value) <= _MEMBERS:
        return False
    return state_of(next(iter(value.values() if type(value) is dict else value))) is not None


class Generators:
    """The random generators, of any library, that some objects refer to, such as a data set and a collator.

    One may be made at its first use, so `state` searches twice. After that it is cheap.
    """

    def __init__(self, *roots: Any, without: Collection[Any] = ()) -> None:
        self._roots, self._without, self._searches = roots, set(map(id, without)), 2
        self._found: dict[Any, tuple[Any, list[str]]] = {}

    @classmethod
    def of(cls, loader: Any, without: Collection[Any] = ()) -> Generators:
        return cls(getattr(loader, "dataset", None), getattr(loader, "collate_fn", None), without=without)

    def state(self) -> dict[Any, Any]:
        """By path: the class, the state, and the owner's attributes that name the process which has made it."""
        if self._searches:
            self._searches, found = self._searches - 1, self._search()
            own = (at for at, it in found.items() if id(it) not in self._without and state_of(it))
            self._found = {at: (found[at], _named_pids(found[at[:-1]])) for at in own}
        return {at: (type(it), pickle.dumps(state_of(it)), pids) for at, (it, pids) in self._found.items()}

    def restore(self, state: dict[Any, Any]) -> None:
        found = self._search() if state else {}
        for path, (kind, data, pids) in state.items():
            owner = getattr(found.get(path[:-1]), "__dict__", {})
            if type(found.get(path)) is not kind:
                new = sys.modules["numpy"].random.default_rng if hasattr(kind, "bit_generator") else kind
                found[path] = owner[path[-1]] = new()
            owner.update(dict.fromkeys(pids, os.getpid()))
            set_state(found[path], pickle.loads(data))  # noqa: S301 - from the run's private files

    def _search(self) -> dict[Any, Any]:
        found, seen = list[tuple[Any, Any]]([((), self._roots)]), set[int]()
        for path, item in itertools.islice(found, _SEARCHED):
            if id(item) not in seen:
                seen.add(id(item))
                found += [((*path, key), it) for key, it in _members_of(item).items()]
        return dict(found)


def _named_pids(owner: Any) -> list[str]:
    """A collator of transformers replaces a generator that another process has made."""
    members = getattr(owner, "__dict__", {}).items()
    return [name for name, it in members if type(it) is int and it == os.getpid() and "pid" in name]


def _members_of(item: Any) -> dict[Any, Any]:
    """With the global and enclosing variables of the script's own code."""
    kind = type(item)
    if kind in (list, tuple, dict):
        return dict(enumerate(item.values() if kind is dict else item)) if len(item) <= _MEMBERS else {}
    if kind in (partial, MethodType):
        return {
            name: getattr(item, name, None) for name in ("func", "args", "keywords", "__func__", "__self__")
        }
    own = is_script(str(item.__module__ if kind is FunctionType else kind.__module__))
    functions = () if not own else [item] if kind is FunctionType else facts_of(kind).functions
    used = {name: read_variable(place, name) for it in functions for _, name, place in variables(it)}
    is_object = kind.__dictoffset__ and not issubclass(kind, (type, type(sys)))
    return {**used, **(vars(item) if is_object else {})}
