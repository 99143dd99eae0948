"""The variables that carry a hand-written loop's state from step to step, such as an EMA or a prefetched batch.

Between two steps, they are those that the script's running functions may read before they assign them.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Collection, Iterator
from functools import cache
from types import CodeType, FrameType
from typing import Any

from ciuic_hook._runtime.verification.attributes import is_script, names_in

_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_JUMPS = {*dis.hasjrel, *dis.hasjabs}
_SCOPES = ("_FAST", "_NAME", "_GLOBAL", "_DEREF", "_CLOSURE")


def carried(optimizers: Collection[Any]) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Their scope's name, their own, and their place. `optimizers` are restored in another way."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    while frame := frame and frame.f_back:
        if is_script(module := frame.f_globals.get("__name__", "builtins")):
            code, place = frame.f_code, _Place(frame)
            for name in live_names(code, frame.f_lasti):
                value = place.get(name)
                groups = getattr(value, "param_groups", ()) if hasattr(type(value), "load_state_dict") else ()
                wraps = any(groups is getattr(it, "param_groups", None) for it in optimizers)
                if not (wraps or isinstance(value, Iterator)):  # the loader's position stands for an iterator
                    yield code.co_name if _is_local(code, name) else module, name, place


@cache
def live_names(code: CodeType, offset: int) -> list[str]:
    """Those that a path from this instruction reads before it assigns them."""
    steps = list(dis.get_instructions(code))
    index = {it.offset: at for at, it in enumerate(steps)}
    live = [frozenset[str]()] * (len(steps) + 1)
    before = None
    while before != live:
        before = live.copy()
        for at, step in reversed(list(enumerate(steps))):
            later = frozenset() if step.opname.startswith(_ENDS) else live[at + 1]
            live[at] = _before(step, later | live[index[step.argval]] if step.opcode in _JUMPS else later)
    return sorted(live[max(at for start, at in index.items() if start <= offset)])


def _before(step: dis.Instruction, live: frozenset[str]) -> frozenset[str]:
    """Since Python 3.13, one instruction may hold two, as STORE_FAST_LOAD_FAST does."""
    if isinstance(step.argval, CodeType):
        return live | names_in(step.argval, "LOAD_GLOBAL")
    if not any(it in step.opname for it in _SCOPES) or "_CLEAR" in step.opname:
        return live
    actions = [word for word in step.opname.split("_") if word in {"LOAD", "STORE", "DELETE"}]
    names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
    for action, name in reversed(list(zip(actions, names))):
        live = live | {name} if action == "LOAD" else live - {name}
    return live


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
    """Its count decides which pass of an accumulation updates the weights."""

    def __init__(self, accelerator: Any) -> None:
        self._own = accelerator

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._own.step, "scaler": self._own.scaler and self._own.scaler.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._own.step = state["step"]
        if state["scaler"]:
            self._own.scaler.load_state_dict(state["scaler"])
