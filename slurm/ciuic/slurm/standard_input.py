"""Gives a command the standard input of `ciuic run`, without reading any of it.

A pipe goes to the first start of a local job, as does the caller's position in a file if the caller waits. Otherwise a
file is opened again for every start that can reach it. In any other case the command gets a silent pipe or terminal
that never ends: a program that does not read is unaffected, and one that does waits until the node agent reports it.

If `--follow` is redirected to a file, a local command writes to that file itself, so it can seek in it and read it back.
"""

import contextlib
import fcntl
import os
import select
import socket
import stat
import subprocess
import sys
import termios
from collections.abc import Iterator
from pathlib import Path

from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.formats import spool
from ciuic.formats.layout import RunDir
from ciuic.system import files
from ciuic.system.process_tree import Process, Table, ancestors, environment_of

VARIABLE = "CIUIC_ENDLESS_INPUT"  # the pipe's name. srun's wrapper replaces it, if srun has that pipe
THROUGH_SRUN = "srun"
_RECORD = "input.json"
_STREAMS = b"ciuic-streams"


def _is_empty(descriptor: int) -> bool:
    """/dev/null, or a pipe that has ended without any data. `nohup` leaves a /dev/null that refuses to be read."""
    if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY:
        return False
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    found = os.fstat(descriptor)
    if stat.S_ISFIFO(found.st_mode):
        return poll.poll(0) == [(descriptor, select.POLLHUP)]
    return stat.S_ISCHR(found.st_mode) and found.st_rdev == Path(os.devnull).stat().st_rdev


def _unread(pipe: int) -> int:
    """Its bytes; -1 once it has ended."""
    with contextlib.suppress(OSError):
        count = fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))
        return -1 if _is_empty(pipe) else int.from_bytes(count, sys.byteorder)
    return 0


def _offset(descriptor: int) -> int | None:
    """None for what can be read only once."""
    with contextlib.suppress(OSError):
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY and not os.isatty(descriptor):
            return os.lseek(descriptor, 0, os.SEEK_CUR)
    return None


def _opened(path: str, offset: int) -> int:
    """With a position of its own: a shell's `while read` may share the caller's."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    os.lseek(descriptor, offset, os.SEEK_SET)
    return descriptor


def _takes_input(job: Job) -> bool:
    return bool(job.command) and not job.script  # sbatch gives a script none


def _has_one_reader(job: Job) -> bool:
    return _takes_input(job) and job.launch_mode == "once" and job.nodes + job.spare_nodes == 1


def record(run: RunDir, job: Job) -> None:
    """Note this process's input in a new run, unless it is empty."""
    with contextlib.suppress(OSError):
        if not _takes_input(job) or _is_empty(0):
            return
    offset = _offset(0)
    path = "" if offset is None else input_of(os.getpid())
    files.replace_json(run.path / _RECORD, {"file": path, "offset": offset or 0, "terminal": os.isatty(0)})


@contextlib.contextmanager
def for_agent(job: Job, *, first: bool, waits: bool = False) -> Iterator[int]:
    """The `stdin` of a subprocess that leads to the job's agents. `first`: no job has had this process's input."""
    descriptor = subprocess.DEVNULL
    with contextlib.suppress(OSError):
        inherits = _takes_input(job) and not executor_of(job).scheduler
        if inherits and not (waits and _has_one_reader(job)) and (offset := _offset(0)) is not None:
            descriptor = _opened("/proc/self/fd/0", offset)
        elif inherits and first and not os.isatty(0):
            descriptor = os.dup(0)
    try:
        yield descriptor
    finally:
        if descriptor != subprocess.DEVNULL:
            os.close(descriptor)


@contextlib.contextmanager
def with_own_file(run: RunDir, job: Job, stdin: int) -> Iterator[int]:
    """`stdin` of `for_agent`, or a socket that holds it and the file: submitit passes on no other descriptor."""
    one_writer = job.launch_mode == "once" and not executor_of(job).scheduler
    redirected = spool.requested(run) is spool.Redirection.SEPARATE and spool.own_file_size() is not None
    if not (one_writer and redirected and os.access("/proc/self/fd/1", os.R_OK)):
        yield stdin
        return
    ours, theirs = socket.socketpair()
    with ours, theirs, open(os.devnull, "rb") as nothing:
        socket.send_fds(ours, [_STREAMS], [nothing.fileno() if stdin == subprocess.DEVNULL else stdin, 1])
        yield theirs.fileno()


def receive_streams() -> int | None:
    """In the agent: unpack the socket of `with_own_file`, if that is its input, and return the file."""
    if not stat.S_ISSOCK(os.fstat(0).st_mode):
        return None
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(0)) as channel:
        flags = (
            socket.MSG_PEEK | socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
        )  # a spare's agent reads it too
        word, rights, _, _ = channel.recvmsg(len(_STREAMS), socket.CMSG_SPACE(8), flags)
        if word == _STREAMS:
            stdin, file = memoryview(rights[0][2]).cast("i")
            os.dup2(stdin, 0)
            os.close(stdin)
            return file
    return None


class CommandInput:
    """Provides the standard input of a node agent's commands. Only the first generation gets the caller's pipe.

    If `local` or `joined`, the agent's own input is from `for_agent`.
    `joined`: each node has a command of its own, so the run's record does not describe this node's input.
    """

    def __init__(self, run: RunDir, job: Job, *, local: bool, joined: bool) -> None:
        self._record = files.read_json(run.path / _RECORD)
        self._file = ("", 0) if joined or not self._record else (self._record["file"], self._record["offset"])
        self._pipe: int | None = None  # or a file whose position the caller shares
        self._given = -1  # a pipe's bytes at first
        self._first = 0  # the generation that has got the pipe
        self._endless = -1
        if self._record and self._record.get("terminal"):  # many programs read only what is no terminal
            with contextlib.suppress(OSError):
                self._writer, self._endless = os.openpty()
        if self._endless < 0:
            self._endless, self._writer = os.pipe2(os.O_CLOEXEC)
        self.endless = input_of(os.getpid(), self._endless)
        self._searched: Table = {}
        if (local or joined) and not Path("/proc/self/fd/0").samefile(os.devnull):
            own = fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, 3)
            with open(os.devnull, "rb") as nothing:  # for what the agent starts for itself
                os.dup2(nothing.fileno(), 0)
            self._record = self._record or {"file": ""}
            if (offset := _offset(own)) is None:
                self._pipe, self._given = own, _unread(own)
            else:
                self._file = f"/proc/self/fd/{own}", offset
                self._pipe = own if _has_one_reader(job) else None

    def open(self, generation: int) -> int:
        """A descriptor for one command of this generation. The caller closes it."""
        self._first = self._first or generation
        if self._pipe is not None and generation == self._first:
            return os.dup(self._pipe)
        with contextlib.suppress(OSError):
            return _opened(*self._file) if self._record else _opened(os.devnull, 0)
        return os.dup(self._endless)

    def is_spent(self) -> bool:
        """Whether the program is known to have read what no restart can give it again."""
        return self._pipe is not None and _unread(self._pipe) < self._given

    def reader(self, table: Table) -> Process | None:
        """A process whose main thread waits for the endless pipe, also through srun. Each table is searched once."""
        if not self._record or table is self._searched:
            return None
        self._searched = table
        for pid, process in table.items():
            source = _read_by(pid)
            if source == self.endless or (source.startswith("pipe:") and _is_from_srun(table, pid, source)):
                return process
        return None


def _is_from_srun(table: Table, pid: int, pipe: str) -> bool:
    """Whether this is the input of a task whose srun has the endless pipe. Then slurmstepd is its only writer."""
    task = [table[pid], *ancestors(table, pid)][-1].pid
    if input_of(task) != pipe or environment_of(task).get(VARIABLE) != THROUGH_SRUN:
        return False
    with contextlib.suppress(OSError):  # a process has changed meanwhile
        links = (link for other in table for link in Path(f"/proc/{other}/fd").iterdir())
        return not any(str(link.readlink()) == pipe and link.lstat().st_mode & stat.S_IWUSR for link in links)
    return False


def input_of(pid: int, descriptor: int = 0) -> str:
    """What the process has open there, as /proc names it; "" if that is unknown."""
    with contextlib.suppress(OSError):
        return str(Path(f"/proc/{pid}/fd/{descriptor}").readlink())
    return ""


def _read_by(pid: int) -> str:
    """What the main thread waits to read; "" if it does something else."""
    with contextlib.suppress(OSError, ValueError):
        call, descriptor, *_ = Path(f"/proc/{pid}/syscall").read_bytes().split()
        # The number of `read` differs between architectures. A thread shows it while it reads that file.
        reading = Path("/proc/thread-self/syscall").read_bytes().split()[0]
        if call == reading or b"pipe" in Path(f"/proc/{pid}/wchan").read_bytes():  # or readv, or splice
            return input_of(pid, int(descriptor, 16))
    return ""
