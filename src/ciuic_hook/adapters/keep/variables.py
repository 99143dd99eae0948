"""The variables that carry a hand-written loop's state from step to step, such as an EMA or a prefetched batch.

Between two steps, they are those that the script's running functions may read before they assign them.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Collection, Iterator
from types import CodeType, FrameType, GeneratorType
from typing import Any

from ciuic_hook.verification.attributes import is_script, live_names


def carried(optimizers: Collection[Any]) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Their scope's name, their own, and their place. `optimizers` are restored in another way."""
    for frame in script_frames():
        code, place = frame.f_code, _Place(frame)
        for name in live_names(code, frame.f_lasti):
            value = place.get(name)
            groups = getattr(value, "param_groups", ()) if hasattr(type(value), "load_state_dict") else ()
            if not any(groups is getattr(it, "param_groups", None) for it in optimizers):
                yield code.co_name if _is_local(code, name) else frame.f_globals["__name__"], name, place


def zipped() -> list[Any]:
    """The iterators that a running `zip` advances together with the loop's steps. No variable need hold them."""
    if not any("zip" in frame.f_code.co_names for frame in script_frames()):
        return []
    found = (part for it in gc.get_objects() if type(it) is zip for part in gc.get_referents(it))
    return next(([*it] for it in found if type(it) is tuple and any(map(_is_running, it))), [])


def _is_running(item: Any) -> bool:
    return type(item) is GeneratorType and item.gi_running


def script_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    while frame := frame and frame.f_back:
        if is_script(frame.f_globals.get("__name__", "builtins")):
            yield frame


def _is_local(code: CodeType, name: str) -> bool:
    return code.co_name != "<module>" and name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars)


class _Place(dict[str, Any]):
    """A copy of a frame's variables, which writes through to it."""

    def __init__(self, frame: FrameType) -> None:
        own, code = frame.f_locals, frame.f_code
        variables = {name: it for name, it in frame.f_globals.items() if not _is_local(code, name)} | dict(
            own
        )
        if type(own) is dict and sys.getrefcount(own) <= 3:
            own.clear()  # before Python 3.13, the frame would keep these values in memory
        accelerator = getattr(sys.modules.get("accelerate.accelerator"), "Accelerator", ())
        found = ((name, it) for name, it in variables.items() if issubclass(type(it), accelerator))
        super().__init__(variables, **{name: _Accelerator(it) for name, it in found})
        self._frame = frame

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self and self[name] is value:
            return
        local = _is_local(self._frame.f_code, name)
        (self._frame.f_locals if local else self._frame.f_globals)[name] = value
        if local and sys.version_info < (3, 13):
            import ctypes

            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), 0)


class _Accelerator:
    """Saves an Accelerator's loss scaler and step count, which decides when an accumulation updates the weights."""

    def __init__(self, accelerator: Any) -> None:
        self._own = accelerator

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._own.step, "scaler": self._own.scaler and self._own.scaler.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._own.step = state["step"]
        if state["scaler"]:
            self._own.scaler.load_state_dict(state["scaler"])
