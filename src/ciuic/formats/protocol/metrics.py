"""metrics/aNNNN-gNNNN.jsonl: one line a step. For a step that two generations have, the later one counts."""

import json
import math
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ciuic.formats.checkpoints.manifest import in_lineage, read_resumes
from ciuic.formats.layout import RunDir, parse_metrics_name
from ciuic.system.nfs import open_shared

Row = dict[str, Any]
Writer = tuple[int, int]  # attempt, generation
_BLOCK = 64 << 10  # read and parsed at once: for so short a time no other thread is held up
_NUMBERS = (float, int)


def metrics_files(run: RunDir) -> list[tuple[Writer, Path]]:
    """Oldest first."""
    found = run.metrics.glob("*.jsonl")
    return sorted((writer, path) for path in found if (writer := parse_metrics_name(path.name)))


class RowReader:
    """Reads one metrics file incrementally. If it shrinks, `replaced` is called and it is read from the start."""

    def __init__(self, path: Path, replaced: Callable[[], None] = lambda: None) -> None:
        self._path, self._replaced = path, replaced
        self._offset = 0
        self.rest = b""  # a line that has no end yet
        self.taken = self.behind = 0  # bytes that the last call has read, and left unread

    def blocks(self, *, most: float = math.inf, tail: int | None = None) -> Iterator[list[Row]]:
        """The rows of the new lines, many at a time: from about `most` bytes, or only from the last `tail` bytes."""
        with open(self._path, "rb", opener=open_shared) as file:
            size = file.seek(0, os.SEEK_END)
            if size < self._offset:
                self._offset, self.rest = 0, b""
                self._replaced()
            if tail is not None and size - self._offset > tail:
                self._offset, self.rest = size - tail, b""
            start = file.seek(self._offset)
            while self._offset - start < most and (block := file.read(_BLOCK)):
                self._offset += len(block)
                *lines, self.rest = (self.rest + block).split(b"\n")
                yield _parsed(lines)
        self.taken, self.behind = self._offset - start, max(0, size - self._offset)


def read_rows(path: Path, tail: int | None = None) -> Iterator[Row]:
    """The rows of a file that is read once, so that its last line needs no end."""
    reader = RowReader(path)
    for rows in reader.blocks(tail=tail):
        yield from rows
    yield from _parsed([reader.rest])


def newest_rows(run: RunDir) -> list[Row]:
    """The last rows of the newest generation that has any. Reads the end of one file."""
    tails = (list(read_rows(path, _BLOCK)) for _, path in reversed(metrics_files(run)))
    return next(filter(None, tails), [])


def merged(run: RunDir) -> dict[int, Mapping[str, Any]]:
    """Step → its row, over all generations of the lineage, in order of steps."""
    resumes, rows = read_resumes(run), dict[int, Row]()
    for writer, path in metrics_files(run):
        for row in read_rows(path):
            # In stored runs, a custom script's generation may begin with a row for its resume step, without a loss.
            if in_lineage(row["step"], writer, resumes) and ("loss" in row or row["step"] not in rows):
                rows[row["step"]] = row
    return dict(sorted(rows.items()))


def finite_values(rows: list[Row], name: str) -> list[float]:
    return [value for row in rows if (value := row.get(name)).__class__ in _NUMBERS and math.isfinite(value)]


def _parsed(lines: list[bytes]) -> list[Row]:
    """All lines in one call of the parser, which is several times as fast; one by one if that fails."""
    try:
        values = json.loads(b"[" + b",".join(filter(None, lines)) + b"]")
    except ValueError:
        values = map(row_of, lines)
    return [row for row in values if row.__class__ is dict and row.get("step").__class__ is int]


def row_of(line: bytes) -> Row | None:
    """The row in this line; None for a torn one (killed in mid-write)."""
    try:
        row = json.loads(line)
    except ValueError:
        return None
    return row if isinstance(row, dict) and isinstance(row.get("step"), int) else None
