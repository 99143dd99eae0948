"""Ends a process that a thread or an exit handler keeps alive after an uncaught exception."""

from __future__ import annotations

import _thread
import os
import sys
import time

from ciuic_hook._log import exit_with_note
from ciuic_hook._proc import read_file
from ciuic_hook.exits import _reached_the_top

_WAIT_S, _MOST_S = 5.0, 600.0
_WRITING = 1 << 18  # bytes in one wait; logs are less


def exception() -> BaseException | None:
    """The one for which Python is ending the program. An interactive session goes on."""
    error = getattr(sys, "last_value", None)  # also set if the program has replaced `sys.excepthook`
    interactive = sys.flags.inspect or hasattr(sys, "ps1")
    return error if error is not None and _reached_the_top(error) and not interactive else None


def end_in_background() -> None:
    """Waits for the thread: before Python 3.11.6, one that first runs during the exit crashes (gh-108987)."""
    (running := _thread.allocate_lock()).acquire()

    def run() -> None:
        running.release()
        end_process()

    _thread.start_new_thread(run, ())
    running.acquire(timeout=_WAIT_S)


def end_process() -> None:
    """One that still writes, perhaps a checkpoint, gets time."""
    began, written = time.monotonic(), -_WRITING
    while (now := _bytes_written()) - written >= _WRITING and time.monotonic() - began < _MOST_S:
        written = now
        time.sleep(_WAIT_S)
    exit_with_note(
        1, "ending this process: a thread or an exit handler kept it alive after its exception", own=False
    )


def _bytes_written() -> int:
    counts = read_file(os.getpid(), "io").split()
    return int(counts[3]) if counts else 0
