"""Frees the lock of torch's extension builder when its holder was killed.

The lock is a file that only its holder removes, and DeepSpeed takes it whenever it loads an operator. After a kill at
that moment, every later start would wait forever. So the holder writes its identity into the file.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ciuic_hook.runtime.patching import wrap
from ciuic_hook.shared.log import attempt, note

_FEATURE = "clearing stale build locks"


def instrument(module: ModuleType) -> None:
    wrap(module.FileBaton, "try_acquire", _try_acquire)


def _try_acquire(original: Callable[..., Any], baton: Any) -> Any:
    attempt(_FEATURE, lambda: _remove_if_stale(baton.lock_file_path))
    acquired = original(baton)
    if acquired:
        attempt(_FEATURE, lambda: _sign(baton.lock_file_path))
    return acquired


def _identity() -> dict[str, Any]:
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        pids = f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    start = [int(os.environ.get(name, "0")) for name in ("CIUIC_ATTEMPT", "CIUIC_GENERATION")]
    return {"run": os.environ.get("CIUIC_RUN_DIR"), "start": start, "pids": pids, "pid": os.getpid()}


def _sign(path: str) -> None:
    with open(path, "w", encoding="utf-8") as file:
        json.dump(_identity(), file)


def _is_gone(holder: dict[str, Any]) -> bool:
    """On another machine, only an earlier start of this run is known to be over."""
    me = _identity()
    if holder["run"] == me["run"] and holder["start"] < me["start"]:
        return True
    if holder["pids"] == me["pids"]:
        try:
            os.kill(holder["pid"], 0)
        except ProcessLookupError:
            return True
    return False


def _remove_if_stale(path: str) -> None:
    try:
        with open(path, "r+", encoding="utf-8") as file:
            if _is_gone(json.load(file)):
                fcntl.flock(file, fcntl.LOCK_EX)  # another rank may be replacing it with a lock of its own
                if os.path.samestat(os.fstat(file.fileno()), os.stat(path)):
                    os.remove(path)
                    note(f"removed {path}: its holder was killed")
    except (OSError, ValueError):  # there is none, or it is not ours
        return
