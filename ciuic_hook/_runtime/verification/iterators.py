"""Whether a training's own iterators have begun again after a resume. Their place can be read, but not written.

Before its first item, a generator does not show where it will begin, and the program may have passed it the step.
So its place after the first resumed step is compared with that after the training's very first step.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import operator
import pickle
import sys
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from types import CellType, GeneratorType
from typing import Any

from ciuic_hook._runtime.generators import state_of
from ciuic_hook._runtime.verification.attributes import is_script, live_names, names_in

_WRAPPERS = (
    map,
    zip,
    filter,
    itertools.chain,
    itertools.starmap,
    tuple,
    CellType,
)  # without a place of their own
_SCALARS, _SIZED = (bool, int, float, str, bytes), (list, dict, set, deque)
_STEPS = 2  # that are watched after each start


class Place:
    """`parts` is empty if the iterator has no state of its own. `exact`: those of them that no loader restores."""

    def __init__(self, iterator: Any) -> None:
        self.parts, self.exact, self.has_loader = list[Any](), list[Any](), False
        self._sizes, self._scratch, self._seen = list[int](), list[Any](), set[int]()
        self._opaque = self.cycles = False
        self._add(iterator)
        if not self.has_loader:  # else the counters are those of its epochs, and the collections its batches
            self.exact = self.parts = [*self.parts, *self._sizes, *self._scratch * self._opaque]

    def _add(self, item: Any) -> None:
        kind = type(item)
        if id(item) in self._seen or not (kind in _WRAPPERS or issubclass(kind, Iterator)):
            return
        self._seen.add(id(item))
        frame = item.gi_frame if kind is GeneratorType else None
        module = frame.f_globals.get("__name__", "") if frame else kind.__module__
        if module.startswith(("ciuic_hook", "ciuic_progress")) or hasattr(kind, "load_state_dict"):
            self.has_loader |= not (frame and item.gi_running)  # which would be the loop's own steps
            return
        if frame and is_script(module):
            self._add_variables(frame)
        elif kind is itertools.cycle:
            self.cycles = True
            self._sizes += [len(it) for it in gc.get_referents(item) if type(it) is list]
        elif kind not in _WRAPPERS and kind is not itertools.repeat:
            self._add_count(item)
        for part in gc.get_referents(item, *[frame] * bool(frame)):
            self._add(part)

    def _add_variables(self, frame: Any) -> None:
        code = frame.f_code
        live, assigned = live_names(code, max(0, frame.f_lasti)), names_in(code, "STORE_")
        for name, value in dict(frame.f_locals).items():
            if type(value) in _SCALARS and name in assigned:
                (self.parts if name in live else self._scratch).append(_digest(value))
            elif name in live and name in assigned and (state := state_of(value)) is not None:
                self.exact.append(_digest(state))
                self.parts.append(self.exact[-1])
            elif name in live and type(value) in _SIZED:
                self._sizes.append(len(value))

    def _add_count(self, item: Any) -> None:
        count: Any = None
        if type(item) in (enumerate, itertools.count):
            count = item.__reduce__()[1][-1] if type(item) is enumerate else repr(item)
        elif type(item).__module__ == "builtins":
            count = operator.length_hint(item, -1)
        elif isinstance(item, sys.modules["torch"].utils.data.dataloader._BaseDataLoaderIter):  # noqa: SLF001
            count = item._num_yielded  # noqa: SLF001
        self._opaque |= count in (None, -1)
        # A library's generator, such as a progress bar's, only passes a loader's batches on.
        (self._sizes if type(item) is GeneratorType else self.parts).append(count)


def _digest(value: Any) -> int:
    """It does not reveal a sample."""
    return zlib.crc32(pickle.dumps(value))


class Iterators:
    """Those that a training has when it begins, by path."""

    def __init__(self, objects: Mapping[Any, Any]) -> None:
        self._watched, self._steps = dict(objects), set[int]()
        self._first: dict[Any, Any] = {}  # the places after this process's first step
        self._earlier: dict[Any, Any] = {}  # and after that of the training
        self._moved: set[Any] = set()
        self.lost: set[Any] = (
            set()
        )  # `cycle` repeats a loader's first pass, which a resume does not read whole

    def record(self, places: Mapping[Any, Place]) -> dict[str, Any]:
        self._moved |= {path for path, it in places.items() if it.exact != self._first.get(path, it.exact)}
        return {"first": self._earlier or self._first, "moved": set(self._moved)}

    def continue_from(self, record: Mapping[str, Any]) -> None:
        self._earlier, self._moved = record.get("first", {}), set(record.get("moved", ()))

    def restarted(self, step: int) -> list[Any]:
        """In each step, once it has its batch. Returns each path at most once."""
        if not self._watched or step in self._steps:
            return []
        self._steps.add(step)
        places = {}
        for path, item in self._watched.items():
            with contextlib.suppress(Exception):  # another thread uses it
                places[path] = Place(item)
        self.lost |= {path for path, it in places.items() if it.cycles and it.has_loader}
        self._first = self._first or {path: it.exact for path, it in places.items()}
        self.record(places)
        found = [it for it in self._moved & places.keys() if self._first.get(it, ()) == self._earlier.get(it)]
        self._watched = {
            at: it for at, it in self._watched.items() if at not in found and len(self._steps) < _STEPS
        }
        return sorted(found, key=str)
