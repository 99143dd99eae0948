"""Tells the agent which files the job runs as Python code, and which of the named files it reads or writes.

The log exists on the first node only. Its entries end with NUL, and are a letter followed by a path.
"""

from __future__ import annotations

import os
import sys

from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import FOLDER

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

NAMED, RUN, READ, WRITTEN = "n", "x", "r", "w"  # the agent begins the log with the files of the command
_EVENTS = frozenset({"exec", "import", "open", "os.rename"})
_WRITING = os.O_WRONLY | os.O_RDWR
_INSTALLED = (os.path.dirname(os.__file__) + os.sep, FOLDER + os.sep, "<")


def log_path(folder: str, node: str) -> str:
    return os.path.join(folder, f"{node}-sources")


def read_log(path: str) -> list[str]:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).split("\0")[:-1]
    except OSError:
        return []


def watch() -> None:
    """An audit hook sees every way to import or open a file, and changes none of the program's functions."""
    log = log_path(FOLDER, process_role.node())
    if not os.path.exists(log):
        return
    known = set(read_log(log))
    names = {entry.rpartition("/")[2] for entry in known if entry[0] == NAMED}

    def audit(event: str, arguments: tuple[Any, ...], events: frozenset[str] = _EVENTS) -> None:
        if event not in events:  # an argument, because Python clears the module's names at exit
            return
        try:
            if (entry := _entry(event, arguments, names)) and entry not in known:
                known.add(entry)
                descriptor = os.open(log, os.O_WRONLY | os.O_APPEND)
                try:
                    os.write(descriptor, os.fsencode(entry) + b"\0")
                finally:
                    os.close(descriptor)
        except (OSError, ValueError, TypeError, AttributeError):  # the run has completed, or Python exits
            pass

    sys.addaudithook(audit)


def _entry(event: str, arguments: tuple[Any, ...], names: set[str]) -> str:
    """Empty if the event says nothing about the code. "import" has a path only for an extension module."""
    path = arguments[0].co_filename if event == "exec" else arguments[0 if event == "open" else 1]
    if not isinstance(path, str):
        return ""
    named = path.rpartition("/")[2] in names
    if event in {"exec", "import"}:
        how = "" if path.startswith(_INSTALLED) or "-packages/" in path or "/.cache/" in path else RUN
    elif event == "os.rename" or arguments[2] & _WRITING:
        how = WRITTEN if named or path.endswith(".py") else ""
    else:
        how = READ if named else ""
    return how and how + os.path.abspath(path)
