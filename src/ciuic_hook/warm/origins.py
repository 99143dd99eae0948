"""Which module's import started each thread and child process, and opened each descriptor."""

from __future__ import annotations

import os
import sys
from _weakref import ref
from posix import stat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from types import CodeType, FrameType

CHILD, MAPPING = "child", "mapping"
_UNKNOWN = ("", 0)  # file and line
_AFTER_OPENING = ("socket.", "fcntl.")  # events that may come once the descriptor exists
_SKIPPED = (__package__, "importlib")
_TASKS = "/proc/self/task"


class Origins:
    """Records the file and line that started each thread and child process, and opened each descriptor.

    Native code raises no event, so what is new belongs to the place of the previous mark.
    `module_ended` is called when a module's top level has run.
    """

    def __init__(self, module_ended: Callable[[], None]) -> None:
        self._module_ended = module_ended
        self._places = {MAPPING: _UNKNOWN}  # by thread id, descriptor's target, CHILD or MAPPING
        self._running: list[object] = []
        self._last, self._after_action, self._threads = _UNKNOWN, False, 0

    def enter(self, code: CodeType) -> None:
        """The importer drops a module's code once it has run."""
        if _is_module(code):
            self._mark_at((code.co_filename, 1), "")
            self._running.append(ref(code, self._leave))

    def _leave(self, reference: object) -> None:
        self._running.remove(reference)
        self._module_ended()

    def mark(self, action: str = "") -> None:
        """`action`: what the program is about to do, if that may start or open something."""
        frame: FrameType | None = sys._getframe()  # noqa: SLF001
        # Each use of `f_code` is an audit event, so the many frames of the importer are skipped without one.
        while frame and (frame.f_globals.get("__package__") in _SKIPPED or not _is_module(frame.f_code)):
            frame = frame.f_back
        self._mark_at((frame.f_code.co_filename, frame.f_lineno) if frame else _UNKNOWN, action)

    def _mark_at(self, here: tuple[str, int], action: str) -> None:
        before, self._last = self._last, here
        threads = stat(_TASKS).st_nlink
        explained = self._after_action or threads != self._threads
        if explained or action:
            place = before if explained else self._last if action.startswith(_AFTER_OPENING) else _UNKNOWN
            present = [*os.listdir(_TASKS), *descriptors().values(), *[CHILD] * has_child(), MAPPING]
            self._places = {item: self._places.get(item, place) for item in present}
        self._after_action, self._threads = bool(action), threads
        if action == "mmap.__new__":
            self._places[MAPPING] = self._last

    def of(self, items: Iterable[object]) -> str:
        """File and line for the first of these whose origin is known."""
        self.mark()
        places = (self._places.get(str(item), _UNKNOWN) for item in items)
        file, line = next((place for place in places if place != _UNKNOWN), _UNKNOWN)
        return file and f"{file.rpartition('-packages/')[2]}:{line}"


def _is_module(code: CodeType) -> bool:
    return getattr(code, "co_name", "") == "<module>" and not code.co_filename.startswith("<")


def descriptors() -> dict[int, str]:
    """What each open descriptor refers to."""
    found = {int(name): target(name) for name in os.listdir("/proc/self/fd")}
    return {descriptor: text for descriptor, text in found.items() if text}


def target(descriptor: object) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:
        return ""


def has_child() -> bool:
    try:
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False
