"""Which machine or container a process runs in, and the duties of a container's first process."""

import contextlib
import os
import signal
import socket
from collections.abc import Container
from pathlib import Path

from ciuic.system.process_tree import ancestors, arguments_of, catches, read_table

_SHELLS = frozenset({"sh", "bash", "dash", "ash", "zsh", "ksh", "busybox"})
_CONTAINER_INITS = ("tini", "docker-init", "podman-init", "dumb-init", "catatonit")


def boot_id() -> str:
    """Changes with every boot of this machine: pids of another boot mean nothing."""
    return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def pid_namespace() -> int:
    """Tells apart containers with the same host name; 0 if it is unknown."""
    try:
        return Path("/proc/self/ns/pid").stat().st_ino
    except OSError:
        return 0


def is_here(host: str, boot: str, namespace: int) -> bool:
    """Whether such a process would be visible in /proc. Older releases recorded no namespace."""
    return (host, boot) == (socket.gethostname(), boot_id()) and namespace in {0, pid_namespace()}


def wrappers() -> list[int] | None:
    """If this is a container's command, whose exit kills everything in it: the shells above it. Otherwise None."""
    above = ancestors(table := read_table(), os.getpid())
    if os.getpid() != 1 and not (above and above[-1].pid == 1):
        return None
    if above and above[-1].name.startswith(_CONTAINER_INITS):  # its later children are orphans
        first = min((item.started, item.pid) for item in table.values() if item.parent == 1)[1]
        if first not in {os.getpid(), *(item.pid for item in above)}:
            return None
    shells = [item.pid for item in above if not item.name.startswith(_CONTAINER_INITS)]
    return shells if all(map(_is_script, shells)) else None


def sigterm_is_lost() -> bool:
    """Whether a shell stands between the container's SIGTERM and this process, and has no trap to pass it on."""
    return not all(catches(pid, signal.SIGTERM) for pid in wrappers() or ())


def _is_script(pid: int) -> bool:
    program, *arguments = arguments_of(pid) or [""]
    return Path(program).name in _SHELLS and any(not word.startswith("-") for word in arguments)


def reap_orphans(but: Container[int]) -> None:
    """PID 1 inherits every process whose parent has exited."""
    with contextlib.suppress(ChildProcessError):
        while (
            child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        ) and child.si_pid not in but:
            os.waitpid(child.si_pid, 0)
