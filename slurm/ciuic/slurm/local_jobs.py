"""Our processes on this machine, found through /proc: the only way to know them after a restart of everything."""

import ctypes
import os
import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from ciuic.formats.layout import RunDir
from ciuic.system.process_tree import (
    all_pids,
    arguments_of,
    descendants,
    environment_of,
    read_process,
    read_table,
    send,
)
from ciuic_hook.shared.proc import read_file
from ciuic_hook.shared.run_name import unique_name

AGENT_MODULES = frozenset(
    {"ciuic.agent", "slurm.agent"}
)  # the second in jobs that an earlier release started
# Called by number: conda's Python is built without os.pidfd_open and signal.pidfd_send_signal.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


class Role(StrEnum):
    """What a process of a local attempt is."""

    CONTROLLER = "controller"  # submitit's, starts the tasks
    TASK = "task"  # submitit's, about to become an agent
    AGENT = "agent"
    WORKER = "worker"  # started by an agent that is gone


@dataclass(frozen=True, kw_only=True)
class Found:
    """One live process of an attempt."""

    pid: int
    role: Role


def find(run: RunDir, attempt: int) -> list[Found]:
    """All live processes of this attempt that belong to our user. Zombies have no command line and are not found."""
    found = [Found(pid=pid, role=role) for pid in all_pids() if (role := _role(pid, run, attempt))]
    if any(item.role is Role.AGENT for item in found):
        return found
    return found + [Found(pid=pid, role=Role.WORKER) for pid in _workers(run, attempt)]


def agents() -> Iterator[tuple[int, RunDir, int]]:
    """The pid, run and attempt of every node agent on this machine."""
    for pid in all_pids():
        match read_file(pid, "cmdline").split("\0"):
            case [*_, module, path, number, ""] if module in AGENT_MODULES and number.isdecimal():
                yield pid, RunDir(path=Path(path)), int(number)


def started_for(run: RunDir, environment: Mapping[str, str]) -> int | None:
    """The attempt of this run to whose job a process with these variables belongs, or None."""
    attempt = environment.get("CIUIC_ATTEMPT", "")
    if environment.get("CIUIC_RUN_DIR") != str(run.path) or not attempt.isdecimal():
        return None
    # A removed run with the same `--id` had the same directory, and a completed one lets its processes go on.
    ours = unique_name(run.path) in environment.get("CIUIC_RANKS", "")
    return int(attempt) if ours and not os.access(run.attempt(int(attempt)).completed, os.F_OK) else None


def _workers(run: RunDir, attempt: int) -> list[int]:
    table = read_table()
    marked = [pid for pid in table if started_for(run, environment_of(pid)) == attempt]
    below = [process.pid for process in descendants(table, marked) if process.alive]
    # Children first: one without the variables can be found only through its parent.
    return [pid for pid in dict.fromkeys([*reversed(below), *marked]) if pid != os.getpid()]


def end(run: RunDir, attempt: int, process: Found, number: signal.Signals) -> None:
    """Send a signal to this process, if it still is what it was (the pid cannot change hands in between)."""
    descriptor = _syscall(_PIDFD_OPEN, process.pid, 0)
    try:
        before = read_process(process.pid)
        if before is None or not _still(run, attempt, process):
            return
        if descriptor < 0 or _syscall(_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0) < 0:
            send(before, number)  # Linux before 5.3, or a seccomp filter: the start time identifies it
    finally:
        if descriptor >= 0:
            os.close(descriptor)


def _still(run: RunDir, attempt: int, process: Found) -> bool:
    if process.role is Role.WORKER:
        return process.pid in _workers(run, attempt)
    return _role(process.pid, run, attempt) is process.role


def _syscall(*arguments: int) -> int:
    """The result, or -1."""
    return int(ctypes.CDLL(None).syscall(*map(ctypes.c_long, arguments)))


def _role(pid: int, run: RunDir, attempt: int) -> Role | None:
    try:
        if Path(f"/proc/{pid}").stat().st_uid != os.getuid():
            return None
    except OSError:
        return None
    folder, place = str(run.attempt(attempt).submission), (str(run.path), str(attempt))
    match arguments_of(pid)[1:]:
        case ["-P", *_, module, path, number] if module in AGENT_MODULES and (path, number) == place:
            return Role.AGENT
        case [*_, "-m", "submitit.local._local", path] if path == folder:
            return Role.CONTROLLER
        case [*_, "-m", "submitit.core._submit", path] if path == folder:
            return Role.TASK
        case _:
            return None
