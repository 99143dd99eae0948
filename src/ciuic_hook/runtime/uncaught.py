"""Shortens the exit after an uncaught exception, also if a thread or an exit handler keeps the process alive."""

from __future__ import annotations

import _thread
import contextlib
import gc
import inspect
import io
import os
import sys
import time

from ciuic_hook.runtime.exits import reached_the_top
from ciuic_hook.shared.log import exit_with_note
from ciuic_hook.shared.proc import read_file
from ciuic_hook.verification.attributes import FRAMEWORKS

_WAIT_S, _MOST_S = 5.0, 600.0
_WRITING = 1 << 18  # bytes in one wait; logs are less
# Their finalizers write nothing but buffered output. A loop's `steps` report their end in theirs.
_RELEASING = FRAMEWORKS - {"ciuic_progress"}
_RELEASING |= {"_io", "multiprocess", "multiprocessing", "socket", "ssl", "tqdm"}


def exception() -> BaseException | None:
    """The one for which Python is ending the program. An interactive session goes on."""
    error = getattr(sys, "last_value", None)  # also set if the program has replaced `sys.excepthook`
    interactive = sys.flags.inspect or hasattr(sys, "ps1")
    return error if error is not None and reached_the_top(error) and not interactive else None


def skip_collections() -> None:
    """Most of Python's exit is spent on garbage collections, which matter only for the finalizers that they call."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if hasattr(kind, "__del__")}
    for item in (item for item in objects if type(item) in kinds):
        frame = item.gi_frame if inspect.isgenerator(item) else None
        module = frame.f_globals.get("__name__") if frame else type(item).__module__
        if str(module).partition(".")[0] not in _RELEASING:
            return
        if isinstance(item, io.IOBase):
            with contextlib.suppress(OSError, ValueError):
                item.flush()
    gc.freeze()


def end_in_background() -> None:
    """Waits for the thread: before Python 3.11.6, one that first runs during the exit crashes (gh-108987)."""
    (running := _thread.allocate_lock()).acquire()

    def run() -> None:
        running.release()
        end_process()

    _thread.start_new_thread(run, ())
    running.acquire(timeout=_WAIT_S)


def end_process() -> None:
    """One that still writes or reads files, perhaps to save or upload a checkpoint, gets time."""
    began, written = time.monotonic(), -_WRITING
    while (now := _bytes_moved()) - written >= _WRITING and time.monotonic() - began < _MOST_S:
        written = now
        time.sleep(_WAIT_S)
    exit_with_note(
        1, "ending this process: a thread or an exit handler kept it alive after its exception", own=False
    )


def _bytes_moved() -> int:
    """What a socket sends is not counted, but the file that it comes from is."""
    counts = read_file(os.getpid(), "io").split()
    return int(counts[1]) + int(counts[3]) if counts else 0
