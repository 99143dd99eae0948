"""The parked copy of a rank. It answers the rank proxy's two requests: whether it is current, and a new rank."""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import os
import stat
import sys
import time
from collections.abc import Callable

from ciuic_hook.shared.log import FOLDER
from ciuic_hook.shared.warm_protocol import TEMPLATE, coded_reason
from ciuic_hook.warm import forking
from ciuic_hook.warm.effects import Effects, stamp
from ciuic_hook.warm.origins import descriptors

CHECK, FORK = b"c", b"f"
Stamps = dict[tuple[str, bool], tuple[int, ...]]


def park(keeper: int, requests: int, replies: int, effects: Effects, since: float) -> bool:
    """Leave a template. Returns False in the caller, and True in each rank that is forked later.

    `since`: when the process began, by the wall clock.
    """

    def reply(**fields: object) -> None:
        os.write(replies, json.dumps(fields).encode() + b"\n")

    positions = _positions()
    with forking.signals_blocked():
        if not forking.fork_to(keeper, lambda _: None):
            return False
        try:
            forking.drop_buffered_output()
            undo = forking.rename(TEMPLATE)
            stamps = _stamps(effects, since)
            gc.freeze()  # a rank's collector would otherwise copy the pages of everything imported
            atexit.register(gc.unfreeze)  # or a file in a global variable would never be flushed
            _serve(keeper, requests, lambda: _changed(stamps, effects.early), reply)
            undo()
            for descriptor, position in positions.items():  # the earlier rank has moved them
                os.lseek(descriptor, position, os.SEEK_SET)
        except BaseException:  # the rank proxy notices
            forking.exit_now(1)
    return True


def _changed(stamps: Stamps, early: set[str]) -> dict[str, object]:
    for (path, listed), before in stamps.items():
        if stamp(path, listed=listed) != before:
            return (
                coded_reason("warm.read_early", path=path)
                if path in early
                else coded_reason("warm.changed", path=path)
            )
    return {}


def _serve(keeper: int, requests: int, check: Callable[[], object], reply: Callable[..., None]) -> None:
    """Returns only in a new rank."""
    while request := os.read(requests, 1):
        if request == CHECK:
            reply(cold=check())
        elif forking.fork_to(keeper, lambda pid: reply(pid=pid)):
            return
    forking.exit_now(0)


def _positions() -> dict[int, int]:
    """Of the files that are open for reading."""
    found = {}
    for descriptor in descriptors():
        with contextlib.suppress(OSError):
            writable = os.lstat(f"/proc/self/fd/{descriptor}").st_mode & stat.S_IWUSR
            if stat.S_ISREG(os.fstat(descriptor).st_mode) and not writable:
                found[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return found


def _stamps(effects: Effects, since: float) -> Stamps:
    """Of everything that the copy has loaded. A file that was written meanwhile gets one that never matches."""
    paths = {path for _, path in forking.mappings() if not path.startswith("/dev/")}
    for module in list(sys.modules.values()):
        with contextlib.suppress(AttributeError, TypeError):
            path = object.__getattribute__(module, "__dict__").get("__file__")  # a lazy module must not load
            paths.add(os.path.abspath(path))
    found = {}
    for path in sorted(paths):
        if (now := stamp(path)) and not path.startswith((*effects.generated, FOLDER)):
            found[path, False] = (0,) if since <= now[-1] / 1e9 <= time.time() else now
    return {**found, **effects.read}
