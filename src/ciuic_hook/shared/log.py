"""The hook's only output, and the rule that its errors never reach the program."""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # `typing` is slow to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn, TypeVarTuple, Unpack

    Arguments = TypeVarTuple("Arguments")  # or a call with wrong arguments would only turn its feature off

FOLDER = os.path.abspath(f"{__file__}/../../..")  # holds this package and `ciuic_progress.py`
_failed: set[str] = set()
_access = os.access  # the warm restart replaces it, to watch the program


def outlives_run() -> bool:
    """Whether the run has completed and the agent has removed the hook, which from then on does nothing.

    systemd-logind may remove it too, for a moment, so the run directory is asked as well.
    """
    if _access(__file__, os.F_OK):
        return False
    run, number = os.environ.get("CIUIC_RUN_DIR", ""), os.environ.get("CIUIC_ATTEMPT", "").zfill(4)
    name = os.path.basename(os.path.dirname(FOLDER))
    try:
        with open(f"{run}/id-suffix", encoding="ascii") as file:
            replaced = not name.endswith(file.read().strip())  # by a run with the same `--id`
    except OSError:
        replaced = not _access(run, os.F_OK)
    return replaced or _access(f"{run}/attempts/{number}/submission/completed", os.F_OK)


def note(text: str) -> None:
    """Write one line to standard error, past any replacement of `sys.stderr`."""
    if outlives_run():
        return
    try:  # noqa: SIM105 - contextlib is slow to import
        os.write(2, f"ciuic: {' '.join(text.splitlines())}\n".encode(errors="replace"))
    except OSError:
        pass


def own_exit_path(folder: str) -> str:
    """In the ranks' directory: the hook has ended a rank, which its parent must not take for the program's error."""
    return os.path.join(folder, "ended-by-hook")


def exit_with_note(code: int, why: str, *, own: bool = True) -> NoReturn:
    """End the process at once: the program's `finally` blocks might save. `own`: it has not failed by itself."""
    lineage = sys.modules.get("ciuic_hook.shared.process_role")
    if own and lineage and lineage.directory():
        attempt("exit reporting", lambda: open(own_exit_path(lineage.directory()), "wb").close())
    for stream in (sys.stdout, sys.stderr):
        try:  # noqa: SIM105
            stream.flush()
        except Exception:  # noqa: PERF203, S110
            pass
    note(why)
    os._exit(code)


def from_a_signal(error: BaseException) -> bool:
    """Whether a signal handler has raised it, as torch's does for a dead loader worker. Then it is the program's."""
    signals, trace = __import__("_signal"), error.__traceback__
    handlers = [getattr(signals.getsignal(number), "__code__", None) for number in range(1, 32)]
    while trace is not None and trace.tb_frame.f_code not in handlers:
        trace = trace.tb_next
    return trace is not None


def attempt(feature: str, function: Callable[[Unpack[Arguments]], Any], *arguments: Unpack[Arguments]) -> Any:
    """Call the function. Its first error is noted and turns the feature off; the result is then None."""
    return None if outlives_run() else guarded(feature, function, *arguments)


def guarded(feature: str, function: Callable[[Unpack[Arguments]], Any], *arguments: Unpack[Arguments]) -> Any:
    """`attempt` without its system call, for frequent work in a wrapper, or work that does no harm after the run."""
    if feature in _failed:
        return None
    try:
        return function(*arguments)
    except Exception as error:
        if from_a_signal(error):
            raise
        _failed.add(feature)
        note(f"{feature} is off in process {os.getpid()}: {type(error).__name__}: {error}")
        return None
