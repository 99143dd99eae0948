"""Whether a training's own iterators have begun again after a resume. Their place can be read, but not written.

Before its first item, a generator does not show where it will begin, and the program may have passed it the step.
So its place after the first resumed step is compared with that after the training's very first step.
"""

from __future__ import annotations

import contextlib
import dis
import gc
import io
import itertools
import operator
import pickle
import sys
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from functools import cache
from types import CellType, CodeType, GeneratorType
from typing import Any

from ciuic_hook.runtime.generators import state_of
from ciuic_hook.runtime.position import position_of
from ciuic_hook.verification.attributes import is_script, live_names, names_in

# They have no place of their own.
_WRAPPERS = (map, zip, filter, itertools.chain, itertools.starmap, tuple, CellType)
_SCALARS, _SIZED = (bool, int, float, str, bytes), (list, dict, set, deque)
_COUNTERS = (itertools.count, type(iter(range(0))))
_BUFFERS = (
    GeneratorType,
    type(iter(deque[Any]())),
)  # as a progress bar or a read-ahead, they pass batches on
_STEPS = 2  # that are watched after each start


class Place:
    """An iterator's position: `parts`, empty if it has no state of its own. `exact`: those no loader restores."""

    def __init__(self, iterator: Any) -> None:
        self.exact, self.is_lost = list[Any](), False
        # Around a loader, these count its epochs, hold its batches, and are its items.
        self._counts, self._sizes, self._scratch = list[Any](), list[Any](), list[Any]()
        self._seen, self._opaque = set[int](), False
        has_loader = self._add(iterator)
        self.is_at_end = (
            self._counts == [0] and not self.exact
        )  # of its only sequence, which it may then repeat
        if not has_loader:
            self.exact += [*self._counts, *self._sizes, *self._scratch * self._opaque]
        self.parts = self.exact or self._counts

    def _add(self, item: Any) -> bool:
        """Whether it reads from a loader whose position is restored."""
        kind = type(item)
        if id(item) in self._seen or not (kind in _WRAPPERS or issubclass(kind, Iterator)):
            return position_of(item) is not None  # its pass may have ended, with batches read ahead
        self._seen.add(id(item))
        frame = item.gi_frame if kind is GeneratorType else None
        module = frame.f_globals.get("__name__", "") if frame else kind.__module__
        if module.startswith(("ciuic_hook", "ciuic_progress")) or hasattr(kind, "load_state_dict"):
            return not (frame and item.gi_running)  # which would be the loop's own steps
        parts = gc.get_referents(item, *[frame] * bool(frame))
        if frame and not any(type(frame.f_locals.get(name)) is int for name in _used(frame.f_code)):
            parts = [it for it in parts if type(it) not in _COUNTERS]  # they only repeat something
        has_loader = bool(sum(map(self._add, parts)))
        if frame and is_script(module):
            self._add_variables(frame)
        elif kind is itertools.cycle:  # it repeats its first pass, which a resume does not read whole
            self.is_lost |= has_loader
            self._sizes += [len(it) for it in parts if type(it) is list]
        elif kind is itertools.islice and any(type(it).__module__.startswith("ciuic_hook") for it in parts):
            self.is_lost = True  # it would count from the resume
        elif kind not in _WRAPPERS and kind is not itertools.repeat:
            self._add_count(item)
        return has_loader

    def _add_variables(self, frame: Any) -> None:
        code = frame.f_code
        live, assigned = live_names(code, max(0, frame.f_lasti)), _used(code)
        numbers = (
            self._counts if "set_epoch" in code.co_names else self.exact
        )  # a sampler's epoch is restored
        for name, value in dict(frame.f_locals).items():
            if type(value) in _SCALARS and name in assigned:
                (numbers if name in live else self._scratch).append(_digest(value))
            elif name in live and name in assigned and (state := state_of(value)) is not None:
                self.exact.append(_digest(state))
            elif name in live and type(value) in _SIZED:
                self._sizes.append(len(value))

    def _add_count(self, item: Any) -> None:
        kind = type(item)
        count: Any = None
        if kind is enumerate:
            self.exact.append(item.__reduce__()[1][-1])
            return
        if kind is itertools.count:
            count = repr(item)
        elif kind.__module__ == "builtins" or kind in _BUFFERS:
            count = operator.length_hint(item, -1)
        elif isinstance(item, sys.modules["torch"].utils.data.dataloader._BaseDataLoaderIter):  # noqa: SLF001
            count = item._num_yielded  # noqa: SLF001
        elif is_input(item):
            self._sizes.append(_offset(item))
        self._opaque |= count in (None, -1)
        (self._sizes if kind in _BUFFERS else self._counts).append(count)


@cache
def _used(code: CodeType) -> set[str]:
    """The variables that it assigns and reads, other than to pass them to `set_epoch` or to count on."""
    steps, read = [*dis.get_instructions(code)], set[str]()
    for at, step in enumerate(steps):
        counts = any("STORE" in it.opname and it.argval == step.argval for it in steps[at + 3 : at + 4])
        if (
            "LOAD_" in step.opname
            and "CONST" not in step.opname
            and steps[at - 1].argval != "set_epoch"
            and not (counts and steps[at + 1].argval == 1)
        ):
            read.update(step.argval if isinstance(step.argval, tuple) else [step.argval])
    return read & names_in(code, "STORE_")


def is_input(item: Any) -> bool:
    """Whether it is a file that is open only for reading."""
    with contextlib.suppress(ValueError, OSError):
        return (
            issubclass(type(item), io.IOBase) and item.readable() and not item.writable() and item.seekable()
        )
    return False


def _offset(file: Any) -> int:
    with contextlib.suppress(OSError):  # a text file refuses once it has been iterated
        return int(file.tell())
    return int(file.buffer.tell())


def _digest(value: Any) -> int:
    """It does not reveal a sample."""
    return zlib.crc32(pickle.dumps(value))


class Iterators:
    """Detects which of a training's initial iterators have begun again after a resume, by path."""

    def __init__(self, objects: Mapping[Any, Any]) -> None:
        self._watched, self._steps = dict(objects), set[int]()
        self._first: dict[Any, Any] = {}  # the places after this process's first step
        self._earlier: dict[Any, Any] = {}  # and after that of the training
        self._moved: set[Any] = set()
        self._ended: set[Any] = set()
        self.lost: set[Any] = set()

    def record(self, places: Mapping[Any, Place]) -> dict[str, Any]:
        self._moved |= {path for path, it in places.items() if it.exact != self._first.get(path, it.exact)}
        ended = {path for path, it in places.items() if it.is_at_end}
        return {"first": self._earlier or self._first, "moved": set(self._moved), "ended": ended}

    def continue_from(self, record: Mapping[str, Any]) -> None:
        self._earlier, self._moved = record.get("first", {}), set(record.get("moved", ()))
        self._ended = record.get("ended", set())

    def restarted(self, step: int) -> list[Any]:
        """In each step, once it has its batch. Returns each path at most once."""
        if not self._watched or step in self._steps:
            return []
        self._steps.add(step)
        places = {}
        for path, item in self._watched.items():
            with contextlib.suppress(Exception):  # another thread uses it
                places[path] = Place(item)
        self.lost |= {path for path, it in places.items() if it.is_lost}
        self._first = self._first or {path: it.exact for path, it in places.items()}
        self.record(places)
        moved = (self._moved - self._ended) & places.keys()
        found = [it for it in moved if (self._first.get(it) or ()) == self._earlier.get(it)]
        self._watched = {
            at: it for at, it in self._watched.items() if at not in found and len(self._steps) < _STEPS
        }
        return sorted(found, key=str)
