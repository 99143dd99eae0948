"""Reports how a rank ends: its uncaught exception and its exit code."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.record import exit_path, read_record, write_record

if TYPE_CHECKING:
    from ciuic_hook.runtime.rank_state import Rank


def watch(rank: Rank) -> None:
    """Arrange for the exit code to be recorded, however the program exits."""
    exit_now = os._exit

    def at_exit() -> None:
        if os.getpid() != rank.record.pid:
            return
        _hold_launcher()
        error = getattr(sys, "last_value", None)  # also set if the program has replaced `sys.excepthook`
        if error is not None and reached_the_top(error):
            report_exception(rank, error)

    def _exit(status: int) -> NoReturn:
        if os.getpid() == rank.record.pid:
            attempt("exit reporting", _hold_launcher)
            attempt("exit reporting", lambda: rank.update(exit_code=status & 0xFF))
        exit_now(status)

    atexit.register(attempt, "exit reporting", at_exit)
    _exit.__module__, _exit.__qualname__ = "os", "_exit"  # so that it still pickles
    os._exit = _exit
    write_status_on_exit(exit_path(rank.path))


def _hold_launcher() -> None:
    """During a save, the launcher would answer this exit by killing ranks that still write. The agent ends it later."""
    saving = os.path.join(process_role.directory(), f"{process_role.node()}-saving")
    if os.path.exists(saving) and process_role.is_launcher(parent := os.getppid()):
        os.kill(parent, signal.SIGSTOP)


def reached_the_top(error: BaseException) -> bool:
    return error.__traceback__ is not None and error.__traceback__.tb_frame.f_back is None


def write_status_on_exit(path: str) -> None:
    """Python shows no exit handler the code of a SystemExit, but the C library does.

    `on_exit` calls `function(status, argument)` after the interpreter has gone, which fits `fputc(byte, file)`.
    """
    import ctypes

    libc = ctypes.CDLL(None)
    if not hasattr(libc, "on_exit"):  # musl
        return
    libc.fopen.restype = ctypes.c_void_p
    file = ctypes.c_void_p(libc.fopen(os.fsencode(path), b"we"))
    if not file.value:
        return
    descriptor = libc.fileno(file)
    libc.on_exit(libc.fputc, file)
    pid = os.getpid()

    def detach() -> None:
        if os.getppid() == pid:  # later descendants inherit the replacement
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, descriptor, inheritable=False)
            os.close(nowhere)

    os.register_at_fork(after_in_child=lambda: attempt("exit reporting", detach))


def report_exception(rank: Rank, error: BaseException) -> None:
    """Put the exception in the progress record, unless the program has put its own account there."""
    if rank.page.read().exception is None or not rank.reports_itself():
        rank.page.exception(type(error).__name__, str(error))
    if rank.record.left and not rank.reports_itself():  # by this exception
        rank.page.enter(Phase.UNKNOWN)
    if rank.raised[0] == id(error) and not rank.reports_itself():
        rank.page.enter(rank.raised[1])


def report_child(path: str, status: int) -> None:
    """Record the wait status of a child that was a rank."""
    record = read_record(path)
    if record is not None and record.exit_code is None and (os.WIFEXITED(status) or os.WIFSIGNALED(status)):
        code = os.waitstatus_to_exitcode(status)
        write_record(process_role.directory(), process_role.node(), replace(record, exit_code=code))
