"""The command's stdout and stderr: it writes to the job's own files, and the agent reads along."""

import os

from ciuic.agent.workers.output_limit import abridged
from ciuic.agent.workers.stream import AT_ONCE, Stream
from ciuic.formats.spool import Redirection

_BACKLOG = 8 * AT_ONCE  # of more than this only the end is read: the agent must not fall behind
_MOST_LINES = 100_000


class BatchStream(Stream):
    """One output stream of the command, as lines."""

    def __init__(self, descriptor: int | None) -> None:
        super().__init__(descriptor)
        self.reads: list[tuple[bytes, list[str]]] | None = None  # for a follower; then no byte is skipped
        self.paused = False  # while that one is behind

    @property
    def portions_left(self) -> int:
        """How many calls of `read` a follower needs for what has been written."""
        if self.reads is None or self.path is None:
            return int(self.reads is not None)
        return -((os.lseek(self.reader, 0, os.SEEK_CUR) - self.size) // _BACKLOG)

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
            if self.path is None:
                data = os.read(self.reader, AT_ONCE)
            else:
                data = self.read_back(_BACKLOG, skip=self.reads is None)
        except OSError:  # an empty pipe, or a file server that does not answer
            return [], False
        kept = abridged(data) if flooding or data.count(b"\n") > _MOST_LINES else data
        lines = self.splitter.feed(kept)
        if data and self.reads is not None:
            self.reads.append((data, lines))
        self.skipped += len(data) - len(kept)
        return lines, bool(data)


def streams(
    stdout: int | None, stderr: int | None, *, wanted: Redirection
) -> tuple[BatchStream, BatchStream]:
    """The same stream twice if both go to one place. `wanted`: by the follower."""
    first = BatchStream(stdout)
    if stdout is None or stderr is None:
        same = wanted is not Redirection.SEPARATE
    else:
        same = os.path.sameopenfile(stdout, stderr)
    second = first if same else BatchStream(stderr)
    if wanted is not Redirection.NONE:
        first.reads, second.reads = [], []
    return first, second
