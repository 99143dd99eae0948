"""Writes a followed run's output: whole lines, and below them one line that is redrawn, such as a progress bar."""

import contextlib
import math
import os
import select
import sys
import time
from collections.abc import Sequence
from typing import TextIO

from rich.cells import cell_len, set_cell_size

from ciuic.formats.spool import Redirection, own_redirection
from ciuic.messages import Message, localize
from ciuic.system.masking import strip_escapes

_CLEAR = "\r\x1b[K"
_PLAIN_S = 10.0  # into a file or a pipe, progress is written as a line of its own at most so often


class Terminal:
    """Writes a followed run's output; a closed stream raises nothing. `bars` gets the bar, stderr our lines."""

    def __init__(self) -> None:
        self.bars: TextIO = sys.stdout
        self._drawn = self._offered = ""
        self._written_at, self.closed = -math.inf, False
        self._merged, self._in_line = own_redirection() is Redirection.MERGED, False

    def output(self, lines: Sequence[str]) -> None:
        self.write(sys.stdout, "".join(lines))

    def write(self, stream: TextIO, data: str) -> None:
        if data:
            self._write(self.bars, self._erased())
            self._write(stream, data)

    def deliver(self, data: bytes) -> None:
        """The program's own bytes. Raises OSError if stdout does not take them, unless its reader has left."""
        self._write(self.bars, self._erased())
        self._in_line, rest = self._merged and not data.endswith(b"\n"), memoryview(data)
        try:
            while rest and select.select([], [1], []):  # the caller's pipe may be non-blocking
                rest = rest[os.write(1, rest) :]
        except (BrokenPipeError, ConnectionResetError):
            self.discard(sys.stdout)

    def say(self, message: str) -> None:
        start, self._in_line = "\n" * self._in_line, False
        self.write(sys.stderr, f"{start}ciuic: {localize(message)}\n")

    def draw(self, text: str, *, whole: bool = False) -> None:
        """Show the line that has no end yet. `whole`: it is certainly no beginning of a longer one."""
        text, before = strip_escapes(text), self._offered
        self._offered = text
        if self.bars.isatty():
            if text != self._drawn:
                self._write(self.bars, f"\r{self._fitted(text)}\x1b[K")
                self._drawn = text
            return
        redrawn = text and text != before and (whole or not text.startswith(before))
        if redrawn and time.monotonic() - self._written_at >= _PLAIN_S:
            self._written_at = time.monotonic()
            self._write(self.bars, text + "\n")

    def _erased(self) -> str:
        drawn, self._drawn = self._drawn, ""
        return _CLEAR if drawn else ""

    def _fitted(self, text: str) -> str:
        """A line that wraps cannot be redrawn."""
        with contextlib.suppress(OSError):
            if 0 < (columns := os.get_terminal_size(self.bars.fileno()).columns - 1) < cell_len(text):
                return set_cell_size(text, columns)
        return text

    def _write(self, stream: TextIO, text: str) -> None:
        try:
            stream.write(text)
            stream.flush()
        except OSError:  # else the interpreter would fail to flush it at exit, and change the exit code
            self.discard(stream)

    def discard(self, stream: TextIO) -> None:
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), stream.fileno())
        if stream is sys.stdout:
            self.closed = True
            self.say(Message("follow.output_closed"))
