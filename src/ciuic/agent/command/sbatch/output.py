"""The command's stdout and stderr: it writes to the job's own files, and the agent reads along."""

import contextlib
import fcntl
import os
import stat
from pathlib import Path

from ciuic.agent.workers.output import LineSplitter
from ciuic.agent.workers.output_limit import abridged
from ciuic.formats.spool import Redirection

_AT_ONCE = 1024 * 1024
_BACKLOG = 8 * _AT_ONCE  # of more than this only the end is read: the agent must not fall behind
_MOST_LINES = 100_000


class Stream:
    """One output stream of the command. `writer` is the job's file, or a pipe if that cannot be read back."""

    def __init__(self, descriptor: int | None) -> None:
        self.path: Path | None = None
        self.skipped = 0  # bytes that were passed over
        self.reads: list[tuple[bytes, list[str]]] | None = None  # for a follower; then no byte is skipped
        self.paused = False  # while that one is behind
        self.splitter = LineSplitter()
        if descriptor is not None and stat.S_ISREG(os.fstat(descriptor).st_mode):
            link = Path(f"/proc/self/fd/{descriptor}")
            self._reader, self.writer = os.open(link, os.O_RDONLY | os.O_CLOEXEC), descriptor
            self.path = link.readlink()
            os.lseek(self._reader, 0, os.SEEK_END)
            return
        self._reader, self.writer = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self._reader, False)
        with contextlib.suppress(OSError):
            fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, _AT_ONCE)

    @property
    def size(self) -> int:
        return os.fstat(self._reader).st_size

    @property
    def portions_left(self) -> int:
        """How many calls of `read` a follower needs for what has been written."""
        if self.reads is None or self.path is None:
            return int(self.reads is not None)
        return -((os.lseek(self._reader, 0, os.SEEK_CUR) - self.size) // _BACKLOG)

    @property
    def unfinished(self) -> str:
        """The line that has no end yet, such as a progress bar."""
        return self.splitter.unfinished

    def read(self, *, flooding: bool = False, afresh: bool = False) -> tuple[list[str], bool]:
        """The new lines, of a flood the newest, and whether any bytes came. The file is never changed.

        `afresh`: the unfinished line is dropped first.
        """
        if afresh:
            self.splitter.finish()
        if self.paused:
            return [], False
        try:
            data = os.read(self._reader, _AT_ONCE if self.path is None else self._backlog())
        except OSError:  # an empty pipe, or a file server that does not answer
            return [], False
        kept = abridged(data) if flooding or data.count(b"\n") > _MOST_LINES else data
        lines = self.splitter.feed(kept)
        if data and self.reads is not None:
            self.reads.append((data, lines))
        self.skipped += len(data) - len(kept)
        return lines, bool(data)

    def _backlog(self) -> int:
        """Move to where reading goes on; the bytes from there to the end of the file."""
        size, position = self.size, os.lseek(self._reader, 0, os.SEEK_CUR)
        if size < position:  # truncated
            position = 0
        if size - position > _BACKLOG and self.reads is None:
            self.skipped += size - _AT_ONCE - position
            position = size - _AT_ONCE
        os.lseek(self._reader, position, os.SEEK_SET)
        return min(size - position, _BACKLOG)


def streams(stdout: int | None, stderr: int | None, *, wanted: Redirection) -> tuple[Stream, Stream]:
    """The same stream twice if both go to one place. `wanted`: by the follower."""
    first = Stream(stdout)
    if stdout is None or stderr is None:
        same = wanted is not Redirection.SEPARATE
    else:
        same = os.path.sameopenfile(stdout, stderr)
    second = first if same else Stream(stderr)
    if wanted is not Redirection.NONE:
        first.reads, second.reads = [], []
    return first, second
