"""Finds out whether the program still holds its pid, which would be wrong in a fork."""

from __future__ import annotations

import sys
from _functools import partial  # type: ignore[import-not-found]
from posix import getpid

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

_SHARED_INTEGERS = 256  # Python has one object for each number up to this
_MOST = 100


class _SmallPid(int):
    def __reduce__(self) -> tuple[object, ...]:
        return int, (int(self),)


class Pids:
    """Replaces `os.getpid`. Each result is a new object, whose reference count shows whether it is kept.

    `asked(caller)` returns the place to name if it is; empty if that would not matter.
    """

    def __init__(self, asked: Callable[[FrameType], str]) -> None:
        self.__name__ = self.__qualname__ = "getpid"
        self.used = ""  # a place that counts in any case
        self._asked = asked
        self._given: list[tuple[object, str]] = []

    def __call__(self) -> int:
        caller = sys._getframe().f_back  # noqa: SLF001
        where = caller and self._asked(caller)  # may return in a fork
        pid = getpid()
        if where:
            pid = pid if pid > _SHARED_INTEGERS else _SmallPid(pid)
            self._given = [*self._held()[-_MOST:], (pid, where)]
        return pid

    def __reduce__(self) -> tuple[object, ...]:
        return partial, (getpid,)

    def kept(self) -> str:
        """Where the program got a pid that it may still use; empty if it has none."""
        if self._held():
            import gc

            gc.collect()
        return self.used or next((where for _, where in self._held()), "")

    def _held(self) -> list[tuple[object, str]]:
        unused = (object(),)
        return [item for item in self._given if sys.getrefcount(item[0]) > sys.getrefcount(unused[0])]
