"""Pickles of what is too large to describe item by item, and of what a new process lacks: objects made in training."""

from __future__ import annotations

import importlib
import io
import marshal
import pickle
import sys
from collections.abc import Callable, Collection, Iterator
from enum import Enum
from types import BuiltinFunctionType, CellType, CodeType, FunctionType
from typing import Any

from ciuic_hook.verification.attributes import find_class, package

LARGEST = 16 << 20  # bytes; a record copies them several times


class _Limited(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > LARGEST:
            raise pickle.PicklingError("too large")
        return super().write(data)


class _Plain(pickle.Pickler):
    def reducer_override(self, item: Any) -> Any:
        """It is not called for the built-in numbers, texts and collections."""
        number = package(type(item)) == "numpy" and getattr(item, "shape", ()) == ()
        if number or isinstance(item, (type, BuiltinFunctionType, Enum, tuple)):
            return NotImplemented
        raise pickle.PicklingError("not plain")


def plain(value: Any) -> bytes | None:
    """None unless it consists of numbers, texts and collections of those."""
    try:
        _Plain(file := _Limited(), 4).dump(value)
    except Exception:
        return None
    return file.getvalue()


def load_plain(data: bytes) -> Any:
    return pickle.loads(data)  # noqa: S301 - from the run's private files


class Dump(pickle.Pickler):
    """`refer` gives what stands for an object that is not to be copied, and None for the others."""

    def __init__(self, refer: Callable[[Any], object]) -> None:
        self.file, self._refer = _Limited(), refer
        super().__init__(self.file, 4)

    def persistent_id(self, item: Any) -> object:
        return self._refer(item)

    def reducer_override(self, item: Any) -> Any:
        if isinstance(item, type):
            name = (item.__module__, item.__qualname__)
            return (find_class, name) if "<locals>" in item.__qualname__ else NotImplemented
        if type(item) is CellType:
            return _cell, (item.cell_contents,)
        if type(item).__module__.startswith(("torch.nn.parallel", "torch.distributed", "deepspeed")):
            raise pickle.PicklingError("it needs the other ranks")
        if type(item) is not FunctionType or "<" not in item.__qualname__:
            return NotImplemented
        cells = item.__closure__ or ()
        if not all(map(self._refer, cells)) and any(item.__code__ in it.co_consts for it in _running()):
            raise pickle.PicklingError("it shares variables with a running function")
        code, module = marshal.dumps(item.__code__), item.__globals__["__name__"]
        return _function, (code, module, item.__qualname__, item.__defaults__, item.__kwdefaults__, cells)


class Load(pickle.Unpickler):
    """`resolve` is the inverse of `refer`."""

    def __init__(self, data: bytes, resolve: Callable[[Any], Any]) -> None:
        super().__init__(io.BytesIO(data))
        self._resolve = resolve

    def persistent_load(self, reference: Any) -> Any:
        return self._resolve(reference)


def _running() -> Iterator[CodeType]:
    frame: Any = sys._getframe()  # noqa: SLF001
    while frame := frame.f_back:
        yield frame.f_code


def _cell(content: Any) -> CellType:
    return CellType(content)


def _function(code: bytes, module: str, name: str, defaults: Any, named: Any, cells: Collection[Any]) -> Any:
    scope = vars(importlib.import_module(module))
    function = FunctionType(marshal.loads(code), scope, None, defaults, (*cells,))  # noqa: S302
    function.__qualname__, function.__kwdefaults__ = name, named
    return function
