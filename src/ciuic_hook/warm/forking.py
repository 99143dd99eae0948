"""Forks that are exact copies, and the conditions under which such a copy works."""

from __future__ import annotations

import contextlib
import ctypes
import marshal
import os
import posix
import signal
import struct
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import FOLDER
from ciuic_hook.shared.proc import read_file, read_stat
from ciuic_hook.shared.warm_protocol import coded_reason
from ciuic_hook.warm.origins import CHILD, MAPPING, Origins, descriptors, has_child

_PR_SET_PDEATHSIG, _PR_SET_NAME, _PR_SET_CHILD_SUBREAPER = 1, 15, 36
_HARMLESS_THREADS = frozenset({"jemalloc_bg_thd"})  # pyarrow's; it only returns unused memory
_CUDA_NOT_INITIALIZED = 3
_SHT_DYNAMIC = 6
_ANSWER_S = 60
_ARGUMENTS = slice(45, 47)  # fields 48 and 49 of /proc/PID/stat, among those that follow the name
_FIRST_NAME = process_role.status(os.getpid())[0]  # threads inherit it; torch 2.4 renames the main thread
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
    """Fork a child of the rank proxy. True in that child; `announce` gets its pid, in a process in between."""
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


def drop_buffered_output() -> None:
    """In a copy: the original writes it, when it would without ciuic."""
    with contextlib.suppress(Exception), open(os.devnull, "wb") as nowhere, open(os.dup(1), "wb") as output:
        os.dup2(nowhere.fileno(), 1)
        try:
            sys.stdout.flush()
        finally:
            os.dup2(output.fileno(), 1)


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


def mappings() -> list[tuple[str, str]]:
    """Permissions and path of each mapped file."""
    with open("/proc/self/maps", "rb") as file:
        rows = [os.fsdecode(line).rstrip("\n").split(None, 5) for line in file]
    return [(row[1], row[-1]) for row in rows if row[-1].startswith("/")]


def ask_child(query: Callable[[], Any]) -> tuple[Any, ...]:
    """The result of `query` in a fork, in a tuple. That is empty if it fails, or if a fork would not work."""
    if _cuda_started() or _other_threads():
        return ()
    (reading, writing), parent = os.pipe(), os.getpid()
    with open(reading, "rb") as answer:
        with open(writing, "wb") as output, signals_blocked():
            if not (child := fork()):
                try:
                    die_with(parent)
                    signal.signal(signal.SIGALRM, signal.SIG_DFL)
                    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
                    signal.alarm(_ANSWER_S)
                    marshal.dump(query(), output)
                    output.flush()
                finally:
                    exit_now(0)
        try:
            found: tuple[Any, ...] = (marshal.load(answer),)  # noqa: S302
        except EOFError:
            found = ()
    _reap(child)
    return found


def obstacle(known: Collection[str], origins: Origins) -> dict[str, object]:
    """Why a copy of this process would not work; empty if it would. `known`: open files that are no obstacle."""
    timers = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
    if any(signal.getitimer(timer)[0] for timer in timers):  # a fork could not cancel it
        return coded_reason("warm.timer")
    for reason, items in _obstacles(known):
        return {**reason, "where": where} if (where := origins.of(items)) else reason
    return {}


def _obstacles(known: Collection[str]) -> Iterator[tuple[dict[str, object], Iterable[object]]]:
    """Each reason, and the items whose origin explains it."""
    if _cuda_started():
        yield coded_reason("warm.cuda"), [task for task, name in _native_threads().items() if "cuda" in name]
    if threads := _other_threads():
        yield coded_reason("warm.threads", names=", ".join(sorted(set(threads.values())))), threads
    ours = os.path.dirname(FOLDER) + os.sep
    for mode, path in mappings():
        if mode == "rw-s" and not path.startswith((ours, "/dev/nvidia")):
            yield coded_reason("warm.shared", what=path), [path, MAPPING]
    for descriptor, target in descriptors().items():
        if target not in known and target.startswith(("pipe:", "socket:")):
            yield coded_reason("warm.shared", what=target), [target]
        if target not in known and _is_locked(descriptor):  # a copy would hold the lock for good
            yield coded_reason("warm.locked", path=target), [target]
    if has_child():
        yield coded_reason("warm.children"), [CHILD]
    # Some calls start no driver, and still make torch refuse CUDA in every fork.
    refuses = getattr(sys.modules.get("torch._C"), "_cuda_isInBadFork", None)
    if refuses and ask_child(refuses) != (False,):
        yield coded_reason("warm.cuda"), []


def _is_locked(descriptor: int) -> bool:
    return "\nlock:" in read_file("self", f"fdinfo/{descriptor}")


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


def links_driver(path: str) -> bool:
    """Whether this 64-bit ELF file needs libcuda. It is not loaded, so none of its code runs."""
    with contextlib.suppress(OSError, ValueError, IndexError, struct.error), open(path, "rb") as file:
        table, count = struct.unpack("40xQ12xH", file.read(62))  # e_shoff, e_shnum
        file.seek(table)
        sections = list(struct.iter_unpack("4xI16xQQI20x", file.read(64 * count)))  # type, offset, size, link
        names = (sections[link] for kind, _, _, link in sections if kind == _SHT_DYNAMIC)
        return any(b"libcuda.so" in os.pread(file.fileno(), size, start) for _, start, size, _ in names)
    return False


def _other_threads() -> dict[int, str]:
    """Their names, by thread id."""
    threading = sys.modules.get("threading")
    running = [item for item in (threading.enumerate() if threading else ()) if item.ident is not None]
    if len(running) > 1:
        return {item.native_id: item.name for item in running[1:]}
    if (names := set(_native_threads().values())) and names <= {
        _FIRST_NAME,
        process_role.status(os.getpid())[0],
    }:
        # They may be OpenBLAS's, which ends its threads before a fork and starts new ones when it needs them.
        if not (child := fork()):
            exit_now(0)
        _reap(child)
    return _native_threads()


def _native_threads() -> dict[int, str]:
    others = (int(name) for name in os.listdir("/proc/self/task") if int(name) != os.getpid())
    names = ((task, process_role.status(task)[0]) for task in others)
    return {task: name for task, name in names if name and name not in _HARMLESS_THREADS}
