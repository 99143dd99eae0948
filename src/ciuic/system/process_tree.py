"""Reads this machine's processes from /proc and signals them. No third-party imports: the fork server imports it."""

import contextlib
import os
import signal
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ciuic_hook.shared.proc import RESOURCE_TRACKER, read_stat

_EXIT_STATUS = 49  # index of field 52 among the fields that follow the name
_OOM_SCORE = 300  # counts like 30 % of the memory limit, which is more than an agent uses
_TICKS = os.sysconf("SC_CLK_TCK")
_TRACKER_S = 10.0  # a killed rank may need seconds to exit
_trackers: dict[tuple[int, int], float] = {}  # by pid and start: until when each is spared


@dataclass(frozen=True, kw_only=True)
class Process:
    """One process at one moment. `started`, in clock ticks since boot, tells a reused pid apart."""

    pid: int
    parent: int = 0
    group: int = 0
    session: int = 0
    name: str = ""
    state: str = "S"
    threads: int = 1
    started: int = 0
    status: int = 0  # of a zombie, as from waitpid; 0 also where it may not be read
    cpu_s: float = field(default=0.0, compare=False)
    reaped_cpu_s: float = field(default=0.0, compare=False)  # of the children that it has waited for

    @property
    def alive(self) -> bool:
        """A process whose main thread has exited is listed as a zombie while its other threads run."""
        return self.state not in {"Z", "X"} or self.threads > 1

    @property
    def age_s(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - self.started / _TICKS


Table = Mapping[int, Process]


def read_process(pid: int) -> Process | None:
    """None if it is gone."""
    name, fields = read_stat(pid)
    if not fields:
        return None
    return Process(
        pid=pid,
        parent=int(fields[1]),
        group=int(fields[2]),
        session=int(fields[3]),
        name=os.fsencode(name).decode(errors="replace"),
        state=fields[0],
        threads=int(fields[17]),
        started=int(fields[19]),
        cpu_s=(int(fields[11]) + int(fields[12])) / _TICKS,
        reaped_cpu_s=(int(fields[13]) + int(fields[14])) / _TICKS,
        status=int(fields[_EXIT_STATUS]) if len(fields) > _EXIT_STATUS else 0,
    )


def thread_state(thread: int) -> str:
    """The kernel's letter for one thread, "" if it is gone. A pid is the id of the main thread."""
    return next(iter(read_stat(f"{thread}/task/{thread}")[1]), "")


def current(process: Process) -> Process | None:
    """The same process now; None if it has been reaped."""
    found = read_process(process.pid)
    return found if found is not None and found.started == process.started else None


def read_table() -> dict[int, Process]:
    """All processes, by pid."""
    return {pid: process for pid in all_pids() if (process := read_process(pid)) is not None}


def descendants(table: Table, roots: Iterable[int]) -> list[Process]:
    """Everything below these pids, parents before their children."""
    children: dict[int, list[Process]] = {}
    for process in table.values():
        children.setdefault(process.parent, []).append(process)
    found = [child for root in roots for child in children.pop(root, ())]
    for process in found:
        found.extend(children.pop(process.pid, ()))
    return found


def ancestors(table: Table, pid: int) -> list[Process]:
    """The parent, its parent and so on, as far as the table has them."""
    found: list[Process] = []
    process = table.get(pid)
    while process is not None and (process := table.get(process.parent)) and process not in found:
        found.append(process)
    return found


def environment_of(pid: int) -> dict[str, str]:
    """The variables that it was started with; empty for another user's process."""
    pairs = (entry.partition("=") for entry in read_text(pid, "environ").split("\0") if entry)
    return {name: value for name, _, value in pairs}


def arguments_of(pid: int) -> list[str]:
    return read_text(pid, "cmdline").split("\0")[:-1]


def io_of(pid: int) -> tuple[int, int] | None:
    """The bytes that went through its reads and its writes; None where we may not look."""
    counts = dict(line.split(": ") for line in read_text(pid, "io").splitlines())
    return (int(counts["rchar"]), int(counts["wchar"])) if counts else None


def written_by(pid: int, wanted: Callable[[str], bool]) -> Iterator[tuple[Path, str]]:
    """The link in /proc and the target of each descriptor that it has open for writing, if that is `wanted`."""
    with contextlib.suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if wanted(target := str(link.readlink())) and link.lstat().st_mode & stat.S_IWUSR:
                    yield link, target


def catches(pid: int, number: int) -> bool:
    """Whether it has a handler for this signal."""
    masks = (line.split()[1] for line in read_text(pid, "status").splitlines() if line.startswith("SigCgt:"))
    return any(int(mask, 16) >> (number - 1) & 1 for mask in masks)


def send(process: Process, number: int) -> bool:
    """Signal it, if the pid still names it. False if that is not permitted."""
    try:
        if current(process) is not None:
            os.kill(process.pid, number)
    except ProcessLookupError:
        pass
    except PermissionError:
        return False
    return True


def kill(process: Process) -> bool:
    """As `send`. Python's resource tracker gets time to unlink the shared memory of its dead owners, and exit."""
    tracker = process.threads == 1 and RESOURCE_TRACKER in read_text(process.pid, "cmdline")
    key, now = (process.pid, process.started), time.monotonic()
    return (tracker and now < _trackers.setdefault(key, now + _TRACKER_S)) or send(process, signal.SIGKILL)


def kill_with_groups(processes: Iterable[Process]) -> list[Process]:
    """Kill processes of sessions that the job has created. Returns those that were alive and could be signalled.

    The signal to the group also reaches a child that was forked after the table was read.
    """
    killed = []
    for process in processes:
        if kill(process) and process.alive:
            killed.append(process)
        if process.group not in {0, os.getpgrp()} and (process.pid, process.started) not in _trackers:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.group, signal.SIGKILL)
    return killed


def kill_descendants() -> bool:
    """One pass of a subreaper over everything below it. False if all that is left belongs to another user."""
    # At once: a daemon may move on before the table is read.
    for pid in newest_first(all_pids(), _last_pid())[:16]:
        if (process := read_process(pid)) is not None and process.parent == os.getpid():
            kill_with_groups([process])
    below = descendants(read_table(), [os.getpid()])
    return bool(kill_with_groups(below)) or not any(process.alive for process in below)


def newest_first(pids: Iterable[int], last: int) -> list[int]:
    """Pids wrap around, so those above the last one assigned are the older ones."""
    return sorted(pids, key=lambda pid: (pid <= last, pid), reverse=True)


def _last_pid() -> int:
    try:
        return int(Path("/proc/loadavg").read_text().split()[4])
    except (OSError, IndexError, ValueError):  # some sandboxes lack it
        return 0


def all_pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]  # noqa: PTH208 - thousands of entries


def read_text(pid: int, name: str) -> str:
    """A file in /proc/PID; empty if the process is gone or may not be inspected."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().decode(errors="replace")
    except OSError:
        return ""


def kill_first_without_memory(pid: int) -> None:
    """Make the kernel prefer this process and its later children to the agent, which shares the job's limit."""
    path = Path(f"/proc/{pid}/oom_score_adj")
    with contextlib.suppress(OSError, ValueError):
        if int(path.read_bytes()) < _OOM_SCORE:
            path.write_bytes(b"%d" % _OOM_SCORE)
