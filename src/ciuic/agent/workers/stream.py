"""A program's output stream: a pipe, or the user's own file, which the agent reads back. Splits it into lines."""

import contextlib
import fcntl
import os
import re
import stat
from pathlib import Path

from ciuic.system.masking import marked_cut

LONGEST_LINE = 64 * 1024
AT_ONCE = 1024 * 1024  # of one stream per poll, so that a loud one does not keep the loop
_LINE_BREAK = re.compile(rb"\r\n?|\n")


class LineSplitter:
    """Splits bytes into lines. A carriage return overwrites, as on a terminal, so a bar's last state counts."""

    def __init__(self, *, skipping: bool = False) -> None:
        self._rest = b""
        self._skipping = skipping  # the rest of a line that was cut

    @property
    def unfinished(self) -> str:
        """The line that has no end yet (a progress bar's present state)."""
        return _shown(self._rest)

    def feed(self, data: bytes) -> list[str]:
        lines = []
        *whole, rest = data.split(b"\n")
        for piece in whole:
            line = self._join(piece)
            if line is not None:
                lines.append(_shown(line))
            self._rest, self._skipping = b"", False
        if not self._skipping:
            self._rest = self._overwritten(self._rest + rest)
            if len(self._rest) > LONGEST_LINE:
                lines.append(_shown(self._rest))
                self._rest, self._skipping = b"", True
        return lines

    def finish(self) -> list[str]:
        """What is left when the stream ends."""
        line, self._rest, self._skipping = self._rest, b"", False
        return [_shown(line)] if line else []

    def _join(self, piece: bytes) -> bytes | None:
        return None if self._skipping else self._rest + piece

    @staticmethod
    def _overwritten(line: bytes) -> bytes:
        """Only what a later carriage return can still leave visible; keeps a bar of hours from growing."""
        start = line.rstrip(b"\r").rfind(b"\r")
        return line[start + 1 :] if start >= 0 else line


def _shown(line: bytes) -> str:
    visible = line.rstrip(b"\r").rsplit(b"\r", 1)[-1]
    if len(visible) > LONGEST_LINE:
        return marked_cut(visible[:LONGEST_LINE].decode(errors="replace"))
    return visible.decode(errors="replace").replace("\0", "\ufffd")


class Stream:
    """The two ends of one output stream. `writer` is the given file, or a pipe if that cannot be read back."""

    def __init__(self, descriptor: int | None) -> None:
        self.path: Path | None = None  # of the file
        self.skipped = 0  # bytes that were passed over; whoever reports them resets it
        self.splitter = LineSplitter()
        if descriptor is not None and stat.S_ISREG(os.fstat(descriptor).st_mode):
            link = Path(f"/proc/self/fd/{descriptor}")
            self.reader, self.writer = os.open(link, os.O_RDONLY | os.O_CLOEXEC), descriptor
            self.path = link.readlink()
            os.lseek(self.reader, 0, os.SEEK_END)
            return
        self.reader, self.writer = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self.reader, False)
        with contextlib.suppress(OSError):  # beyond the user's limit: the default size does too
            fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, AT_ONCE)

    @property
    def size(self) -> int:
        return os.fstat(self.reader).st_size

    def read_back(self, most: int, *, skip: bool = True) -> bytes:
        """Up to `most` new bytes of the file. `skip`: if there are more, read only the end, so as not to fall behind.

        The line in which a skip ends is dropped: masking would not recognize the rest of a secret.
        """
        size, position = self.size, os.lseek(self.reader, 0, os.SEEK_CUR)
        if size < position:  # truncated
            position = 0
        if not skip or size - position <= most:
            os.lseek(self.reader, position, os.SEEK_SET)
            return os.read(self.reader, min(size - position, most))
        data = os.pread(self.reader, AT_ONCE, size - AT_ONCE)
        os.lseek(self.reader, size, os.SEEK_SET)
        if line_break := _LINE_BREAK.search(data):
            data = data[line_break.end() :]
        self.splitter = LineSplitter(skipping=line_break is None)
        self.skipped += size - position - len(data)
        return data
