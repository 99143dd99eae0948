"""Reads a run's metrics incrementally, a long history in chunks.

The buckets are the report's. Where a generation resumes before the end of an earlier one, that one's file alone is
read again: what lies beyond the resume was done again.
"""

import math
from collections.abc import Callable, Mapping
from pathlib import Path

from contract.journaling.history import History
from contract.layout import RunDir
from contract.protocol.metrics import Row, RowReader, Writer, metrics_files
from supervisor.report.curves import Curves, resume_steps, width_of

_GROWS = 2  # newest files that may still grow
_AT_ONCE = 8 << 20  # bytes in one look


class _File:
    """One generation's metrics, as far as they were read. `limit`: the steps beyond it were done again."""

    def __init__(self, path: Path, limit: float) -> None:
        self.reader = RowReader(path, self._forget)
        self.limit = limit
        self.unread = True
        self.last, self.curves = 0, Curves(width=1)

    def _forget(self) -> None:
        self.last, self.curves = 0, Curves(width=self.curves.width)

    def take(self, rows: list[Row]) -> None:
        if rows:
            self.last = max(self.last, *(row["step"] for row in rows))
            self.widen(width_of(self.last))
            self.curves.add(rows, self.limit)

    def widen(self, width: int) -> None:
        """Wider buckets, from now on and for what is there."""
        if width > self.curves.width:
            wider = Curves(width=width)
            wider.join(self.curves)
            self.curves = wider


class GrowingCurves:
    """`breathe` is called between two blocks."""

    def __init__(self, run: RunDir, breathe: Callable[[], None] = lambda: None) -> None:
        self._run = run
        self._breathe = breathe
        self._files: dict[Writer, _File] = {}
        self.behind = 0  # bytes that are still to be read

    def look(self, history: History) -> Curves:
        """Everything that was read so far, in buckets of one width.

        Raises:
            OSError: the metrics cannot be read.
        """
        self._find(resume_steps(self._run, history))
        left = _AT_ONCE
        self.behind = 0
        for number, writer in enumerate(sorted(self._files, reverse=True)):
            file = self._files[writer]
            if number < _GROWS or file.unread:
                left -= self._read(file, max(0, left))
        whole = Curves(width=width_of(max((file.last for file in self._files.values()), default=0)))
        for writer in sorted(self._files):
            self._files[writer].widen(whole.width)
            whole.join(self._files[writer].curves)
        return whole

    def _find(self, resumes: Mapping[Writer, int]) -> None:
        """New files, and old ones of which less counts now."""
        for writer, path in metrics_files(self._run):
            limit = min((step for later, step in resumes.items() if later > writer), default=math.inf)
            known = self._files.get(writer)
            if known is None or limit < min(known.limit, known.last):
                self._files[writer] = _File(path, limit)
            else:
                known.limit = limit

    def _read(self, file: _File, most: int) -> int:
        """Bytes that were read, at most about `most`."""
        for rows in file.reader.blocks(most=most):
            file.take(rows)
            self._breathe()
        file.unread = file.reader.behind > 0
        self.behind += file.reader.behind
        return file.reader.taken
