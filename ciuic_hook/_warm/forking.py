"""Forks that are exact copies, and the conditions under which such a copy works."""

from __future__ import annotations

import contextlib
import ctypes
import os
import posix
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator

from ciuic_hook import lineage
from ciuic_hook._proc import read_stat
from ciuic_hook._warm.protocol import _reason

_PR_SET_PDEATHSIG, _PR_SET_NAME, _PR_SET_CHILD_SUBREAPER = 1, 15, 36
_HARMLESS_THREADS = frozenset({"jemalloc_bg_thd"})  # pyarrow's; it only returns unused memory
_CUDA_NOT_INITIALIZED = 3
_ARGUMENTS = slice(45, 47)  # fields 48 and 49 of /proc/PID/stat, among those that follow the name
_FIRST_NAME = lineage.status(os.getpid())[0]  # threads inherit it; torch 2.4 renames the main thread
_libc = ctypes.PyDLL(None, use_errno=True)  # keeps the interpreter's lock during a call
exit_now = posix._exit  # noqa: SLF001 - `os._exit` reports a rank's exit


def fork() -> int:
    """Only with a single Python thread.

    Python's own handlers do not run: they would reseed `random`, and reset locks that the caller may be holding.
    """
    pid: int = _libc.fork()
    if pid < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return pid


def fork_to(keeper: int, announce: Callable[[int], object]) -> bool:
    """Fork a child of the keeper. True in that child; `announce` gets its pid, in a process in between."""
    if middle := fork():
        _reap(middle)
        return False
    middle, child = os.getpid(), -1
    try:
        if child := fork():
            announce(child)
    finally:
        if child:
            exit_now(0)
    while posix.getppid() == middle:
        time.sleep(0.0005)
    die_with(keeper)
    return True


def _reap(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):  # the program ignores SIGCHLD
        os.waitpid(pid, 0)


def die_with(parent: int) -> None:
    _libc.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if posix.getppid() != parent:
        exit_now(1)


def adopt_orphans() -> None:
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def flush_output() -> None:
    """Or a copy would write it again."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def rename(name: str) -> Callable[[], None]:
    """Show this name in `ps`, so that only the rank looks like the program. Returns what undoes it."""
    current, fields = read_stat("self")
    first, end = map(int, fields[_ARGUMENTS] or (0, 0))
    before = os.fsencode(current), ctypes.string_at(first, end - first) if first else b""

    def show(short: bytes, arguments: bytes) -> None:
        _libc.prctl(_PR_SET_NAME, short, 0, 0, 0)
        if first:
            ctypes.memmove(first, arguments[: end - first - 1].ljust(end - first, b"\0"), end - first)

    show(name.encode(), name.encode())
    return lambda: show(*before)


def descriptors() -> dict[int, str]:
    """What each open descriptor refers to."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            found[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return found


def mappings() -> list[tuple[str, str]]:
    """Permissions and path of each mapped file."""
    with open("/proc/self/maps", "rb") as file:
        rows = [os.fsdecode(line).rstrip("\n").split(None, 5) for line in file]
    return [(row[1], row[-1]) for row in rows if row[-1].startswith("/")]


def obstacle(known: Collection[str]) -> dict[str, object]:
    """Why a copy of this process would not work; empty if it would. `known`: pipes and sockets that are no obstacle."""
    if _cuda_started():
        return _reason("warm.cuda")
    if threads := _other_threads():
        return _reason("warm.threads", names=", ".join(sorted(set(threads))))
    ours = os.path.dirname(lineage.FOLDER) + os.sep
    shared = [
        path for mode, path in mappings() if mode == "rw-s" and not path.startswith((ours, "/dev/nvidia"))
    ]
    shared += [
        target
        for target in descriptors().values()
        if target.startswith(("pipe:", "socket:")) and target not in known
    ]
    if shared:
        return _reason("warm.shared", what=shared[0])
    with contextlib.suppress(ChildProcessError):
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return _reason("warm.children")
    return {}


def _cuda_started() -> bool:
    """Also by another library than torch, or by a mere question to the driver."""
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)
    if is_initialized and is_initialized():
        return True
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD | os.RTLD_LAZY)
        return bool(driver.cuCtxGetCurrent(ctypes.byref(ctypes.c_void_p())) != _CUDA_NOT_INITIALIZED)
    except (OSError, AttributeError):
        return False


def _other_threads() -> list[str]:
    threading = sys.modules.get("threading")
    running = [item for item in (threading.enumerate() if threading else ()) if item.ident is not None]
    if len(running) > 1:
        return [item.name for item in running[1:]]
    if (names := set(_native_threads())) and names <= {_FIRST_NAME, lineage.status(os.getpid())[0]}:
        # They may be OpenBLAS's, which ends its threads before a fork and starts new ones when it needs them.
        if not (child := fork()):
            exit_now(0)
        _reap(child)
    return _native_threads()


def _native_threads() -> list[str]:
    others = (int(name) for name in os.listdir("/proc/self/task") if int(name) != os.getpid())
    names = (lineage.status(task)[0] for task in others)
    return [name for name in names if name and name not in _HARMLESS_THREADS]
