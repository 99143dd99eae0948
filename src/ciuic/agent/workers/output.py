"""Workers' output: cut into lines, stamped, merged into one log per node. The pipes are always drained."""

import contextlib
import os
import subprocess
import time
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from ciuic.agent.containment import contained
from ciuic.agent.workers.output_limit import DEFAULT_MB_PER_HOUR, OutputLimit, abridged
from ciuic.agent.workers.spool import Spool
from ciuic.agent.workers.stream import AT_ONCE, Stream
from ciuic.formats.layout import UNFINISHED
from ciuic.formats.spool import LATE_ERRORS
from ciuic.messages import Message
from ciuic.system.masking import mask_lines
from ciuic.system.nfs import make_directory, open_shared

KEPT_LINES = 20
_LOOK_S = 5.0
_SYNC_S = 2.0  # other hosts see only what is synced, and a lost node takes the rest along
_LOUD = 4096
_UNWRITTEN_BYTES = 256 * 1024
_REDRAW_S = 0.08
_DRAWN_BYTES = 1000


class _UnfinishedLine:
    """Publishes the line that has no end yet, such as a progress bar, for `--follow`. It is rewritten in place."""

    def __init__(self, path: Path) -> None:
        self.by_rank: dict[int, str] = {}
        self.descriptor: int | None = None
        self._path, self._written, self._written_at = path, "", float("-inf")

    def write(self, mask: Callable[[str], str]) -> bool:
        """That of the lowest rank, if it has changed."""
        text = next((text for _, text in sorted(self.by_rank.items()) if text), "")
        if text == self._written or (text and time.monotonic() - self._written_at < _REDRAW_S):
            return False
        self._written, self._written_at = text, time.monotonic()
        with contextlib.suppress(OSError):
            if self.descriptor is None:
                self.descriptor = open_shared(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
            os.pwrite(self.descriptor, mask(text).encode(errors="replace")[:_DRAWN_BYTES] + b"\0", 0)
        return True


class NodeLog:
    """A node's log, attempts/N/logs/<node>.log: `<UTC> g0001 r3 | text`. Written once per loop iteration.

    A file that was moved away (rotation) is noticed within seconds, and a new one begun; what came until then is in the
    old one. `stdout` and `stderr` are for a redirected `--follow`. Without `stderr`, `stdout` takes both streams.
    """

    def __init__(
        self,
        path: Path,
        mb_per_hour: float = DEFAULT_MB_PER_HOUR,
        stdout: Spool | None = None,
        stderr: "NodeLog | None" = None,
    ) -> None:
        self._path, self.stdout, self.stderr = path, stdout, stderr
        try:
            self._descriptor = _opened(path)
        except OSError:  # a full disk: writes fail until `_follow_the_name` can open the file
            self._descriptor = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        self._looked_at = time.monotonic()
        self._synced_at, self._unsynced = float("-inf"), False
        self._waiting: list[str] = []
        self._unwritten = b""
        self._lost = 0
        self._generation = 0
        self._bar = _UnfinishedLine(path.with_suffix(UNFINISHED))
        self.unfinished = self._bar.by_rank
        self.limit = OutputLimit(mb_per_hour, self._looked_at, _free_bytes(self._descriptor))
        self.own_files: tuple[str, ...] = ()  # the user's, of which this log is a copy
        self.mask: Callable[[str], str] = str  # removes secrets

    def add(self, generation: int, rank: int | None, text: str) -> None:
        """One line; `rank` None is the agent itself."""
        self.add_masked(generation, rank, self.mask(text))

    @contained("node log")
    def add_masked(self, generation: int, rank: int | None, text: str) -> None:
        """`add` for a line that has passed `mask`."""
        self._generation = generation
        if rank is None:  # such as a worker's end, which follows its last lines
            self.take_sample()
        line = _stamped(generation, rank, text)
        if rank is None or self.limit.admit(rank, line, time.monotonic()):
            self._waiting.append(line)

    @contained("node log")
    def flush(self) -> None:
        """Write what has come in. A full disk costs lines, never the workers; the newest wait for space."""
        for stream in (self.stdout, self.stderr):
            if stream:
                stream.flush()
        if self.limit.due(time.monotonic()):
            self.take_sample()
        if self._waiting or self._unwritten:
            self._write()
        self._unsynced |= self._bar.write(self.mask)
        if self._unsynced and time.monotonic() - self._synced_at >= _SYNC_S:
            self._synced_at, self._unsynced = time.monotonic(), False
            with contextlib.suppress(OSError):
                os.fdatasync(self._descriptor)
                if self._bar.descriptor is not None:
                    os.fdatasync(self._bar.descriptor)

    @contained("standard output")
    def finish(self, rank: int) -> None:
        """Pass on all that waits of this rank, before its exit is reported."""
        if self.stdout:
            self.stdout.finish(rank)
        if self.stderr:
            self.stderr.take_sample()
            self.stderr.flush()

    def _write(self) -> None:
        self._follow_the_name()
        self._unsynced = True
        lines, self._waiting = self._waiting, []
        view = memoryview(self._unwritten + "".join(lines).encode(errors="replace"))
        with contextlib.suppress(OSError):
            while view:
                view = view[os.write(self._descriptor, view) :]
        self._keep_unwritten(bytes(view))

    @contained("node log")  # NFS reports a failed write only now
    def close(self) -> None:
        self.take_sample()
        self.unfinished.clear()
        self.flush()
        for stream in (self.stderr, self.stdout):
            if stream:
                stream.close()
        os.close(self._descriptor)
        if self._bar.descriptor is not None:
            os.close(self._bar.descriptor)

    def take_sample(self) -> None:
        omitted, lines = self.limit.sample(time.monotonic())
        if omitted:  # with the time of the line after it: logs are merged by time
            note = _stamped(self._generation, None, Message("output.omitted", size=omitted))
            stamp = (lines[0] if lines else note).partition(" ")[0]
            self._waiting.append(f"{stamp} {note.partition(' ')[2]}")
        self._waiting += lines

    def _keep_unwritten(self, rest: bytes) -> None:
        """Its first line stays too: it may complete one that was written in part."""
        first, end = rest.find(b"\n") + 1, rest.find(b"\n", -_UNWRITTEN_BYTES) + 1
        self._lost += rest.count(b"\n", first, end)
        self._unwritten = rest[:first] + rest[end:]
        if self._lost and not rest:
            self.add(self._generation, None, Message("output.unwritten", count=self._lost))
            self._lost = 0

    def _follow_the_name(self) -> None:
        """Whether the file is still the one of this name, asked of the file system every few seconds."""
        now = time.monotonic()
        if now - self._looked_at < _LOOK_S:
            return
        self._looked_at = now
        try:
            ours = os.fstat(self._descriptor)
            try:
                there = self._path.stat()
            except FileNotFoundError:
                there = None
            if there is None or (there.st_dev, there.st_ino) != (ours.st_dev, ours.st_ino):
                fresh = _opened(self._path)
                os.close(self._descriptor)
                self._descriptor = fresh
        except OSError:  # the old one will do
            return


def _stamped(generation: int, rank: int | None, text: str) -> str:
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return f"{now} g{generation:04d} r{'-' if rank is None else rank} | {text}\n"


def _free_bytes(descriptor: int) -> float:
    with contextlib.suppress(OSError):
        if (disk := os.fstatvfs(descriptor)).f_blocks:
            return disk.f_bavail * disk.f_frsize
    return float("inf")


def _opened(path: Path) -> int:
    make_directory(path.parent, parents=True)
    return open_shared(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)


class WorkerOutput(Stream):
    """The reading end of one worker's pipe. `errors`: a second one for stderr, if the log keeps the streams apart.

    `file`: the user's own, which takes stdout instead of a pipe. It is read back for the log.
    """

    def __init__(
        self,
        log: NodeLog,
        generation: int,
        rank: int,
        stdout: "WorkerOutput | None" = None,
        file: int | None = None,
    ) -> None:
        super().__init__(os.dup(file) if file is not None and log.stderr else None)
        self.is_file = self.path is not None
        self._log, self._generation, self._rank = log, generation, rank
        self._last: deque[str] = stdout._last if stdout else deque(maxlen=KEPT_LINES)  # noqa: SLF001
        self.errors = WorkerOutput(log, generation, rank, self) if log.stderr and not stdout else None
        self._spool = None if stdout or self.is_file else log.stdout
        self._is_data = bool(self.errors)  # the user has all of it: the log's copy must not slow it
        self.pipes: tuple[WorkerOutput, ...] = (self, self.errors) if self.errors else (self,)
        self.open = True
        self.loud_at = float("-inf")  # when a single read last brought more than a few lines
        self.on_data: Callable[[bytes], None] = lambda _: None
        self.on_line: Callable[[str], int | None] = lambda _: None  # returns the rank that wrote it, if known

    @property
    def last_lines(self) -> tuple[str, ...]:
        unfinished = (self._log.mask(pipe.splitter.unfinished) for pipe in self.pipes)
        return (*self._last, *filter(None, unfinished))[-KEPT_LINES:]

    @property
    def readable(self) -> bool:
        """Whether to wait for it. Not while the follower is so far behind that the program must wait, as for a pipe."""
        return self.open and not self.is_file and not (self._spool and self._spool.full)

    def close_writer(self) -> None:
        """After the worker has its own copy."""
        for pipe in self.pipes:
            os.close(pipe.writer)

    def drain(self, *, last: bool = False) -> None:
        """Take over what is there, up to a portion. Stderr comes last, as a traceback does."""
        taken = 0
        if self.is_file and self.open:
            self._drain_file()
        while (self.open and not self.is_file if last else self.readable) and taken < AT_ONCE:
            try:
                data = os.read(self.reader, AT_ONCE if self._log.limit.flooding or self._is_data else 65536)
            except BlockingIOError:
                break
            taken += len(data)
            if len(data) > _LOUD:
                self.loud_at = time.monotonic()
            self._feed(data)
            if not data or (self._spool and self._spool.refused):
                self._close()
        if self.errors:
            self.errors.drain()

    @contained("output")
    def _drain_file(self) -> None:
        data = self.read_back(AT_ONCE)
        if self.skipped:
            self._log.limit.skip(self.skipped, time.monotonic())
            self.skipped = 0
        if data:
            self._feed(data)

    @contained("output")
    def _feed(self, data: bytes) -> None:
        if self._spool:
            self._spool.feed(self._rank, data)
        if self._log.limit.flooding or (self._is_data and len(data) > AT_ONCE // 2):
            kept = abridged(data)
            self._log.limit.skip(len(data) - len(kept), time.monotonic())
            if self._log.stderr and not self.errors:
                self._log.stderr.limit.skip(len(data) - len(kept), time.monotonic())
            data = kept
        self.on_data(data)
        self._take(self.splitter.feed(data) if data else self.splitter.finish())

    def close(self) -> None:
        for pipe in self.pipes:
            for _ in range(2):  # a full pipe, and then its end
                pipe.drain(last=True)
            if pipe.open and not pipe.is_file:
                pipe.hand_over()
            pipe._close()  # noqa: SLF001
        self._log.finish(self._rank)

    @contained("output")
    def hand_over(self) -> None:
        """A process that outlives the worker still has the pipe. It must neither block nor die of SIGPIPE."""
        name, spool = f"{self._generation}-{self._rank}{'' if self._spool else LATE_ERRORS}", self._log.stdout
        target = spool.later_output(name) if spool else os.open(os.devnull, os.O_WRONLY)
        os.set_blocking(self.reader, True)
        try:  # the second `cat` takes over on a full disk
            subprocess.run(
                ["/bin/sh", "-c", "exec 3<&0; { cat || exec cat >/dev/null; } <&3 &"],
                stdin=self.reader,
                stdout=target,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": os.defpath},
                start_new_session=True,
                check=False,
            )
        finally:
            os.close(target)

    def _close(self) -> None:
        if self.open:
            self.open = False
            self._take(self.splitter.finish())
            os.close(self.reader)

    def _take(self, lines: list[str]) -> None:
        if not self.errors:
            self._log.unfinished[self._rank] = self.splitter.unfinished
        for line in mask_lines(lines, self._log.mask):
            rank = None
            with contained("transcript"):
                rank = self.on_line(line)
            self._log.add_masked(self._generation, self._rank if rank is None else rank, line)
            if self._log.stderr and not self.errors:
                self._log.stderr.add_masked(self._generation, self._rank, line)
            self._last.append(line[:2000])


def continue_output(output: WorkerOutput, generation: int) -> None:
    """The same pipe serves another generation, to which the dead ranks' last lines do not belong."""
    output.drain()
    for pipe in output.pipes:
        pipe._take(pipe.splitter.finish())  # noqa: SLF001
        pipe._generation = generation  # noqa: SLF001
    output._last.clear()  # noqa: SLF001
