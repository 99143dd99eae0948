"""Downsamples a run's metrics to the minimum, maximum and mean of each bucket, so that spikes stay visible.

Buckets are powers of two of steps, so that one more step moves no other point.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from operator import itemgetter
from pathlib import Path

from ciuic.config.schedule import INNER
from ciuic.formats.checkpoints.manifest import read_resumes
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.metrics import Row, RowReader, Writer, finite_values, metrics_files
from ciuic.messages import restore_codes

QUANTITIES = (
    "loss",
    "val_loss",
    "grad_norm",
    "lr_embedding",
    *INNER,
    "lr",
    "tokens_per_s",
    "step_s",
    "global_batch",
    "micro_steps",
    "gpu_utilization",
    "gpu_memory",
)
_BUCKETS = 1024
_GROWS = 2  # newest files that may still grow
_AT_ONCE = 8 << 20  # bytes in one poll
_CHANGES = 200


@dataclass(kw_only=True)
class Point:
    """One bucket of one quantity."""

    low: float
    high: float
    total: float
    count: int

    @property
    def mean(self) -> float:
        return self.total / self.count


@dataclass(kw_only=True)
class Curves:
    """A run's metrics, downsampled into buckets. A bucket's number times `width` is its first step.

    `undone`: losses of steps that a later generation did again. `broken`: buckets with a loss that was not finite.
    `changes`: (step, reason) of the newest changes of the batch plan. `rows` counts the steps of the lineage, `reached` is the last of them.
    `done_again_by`: (attempt, generation) → steps that its resume undid. `last_steps`: the last one of each.
    """

    width: int
    points: dict[str, dict[int, Point]] = field(default_factory=lambda: {name: {} for name in QUANTITIES})
    undone: dict[int, Point] = field(default_factory=dict)
    broken: dict[int, int] = field(default_factory=dict)
    changes: list[tuple[int, str]] = field(default_factory=list)
    rows: int = 0
    reached: int = 0
    dropped: int = 0
    done_again_by: dict[Writer, int] = field(default_factory=dict)
    last_steps: dict[Writer, int] = field(default_factory=dict)

    @property
    def undone_rows(self) -> int:
        return sum(self.done_again_by.values())

    def add(self, rows: list[Row], limit: float) -> None:
        """Rows of one generation, which are sorted in place; those beyond `limit` were done again later."""
        rows.sort(key=itemgetter("step"))
        steps = [row["step"] for row in rows]
        kept = bisect_right(steps, limit)
        self.reached = max(self.reached, *steps[:kept][-1:], 0)
        for key, part in _buckets(rows[:kept], steps[:kept], self.width):
            self._take(key, part)
        for key, part in _buckets(rows[kept:], steps[kept:], self.width):
            _widen(self.undone, key, finite_values(part, "loss"))

    def join(self, other: "Curves") -> None:
        """Add what other rows came to, whose buckets are as wide as ours or narrower by a power of two."""
        narrower = self.width // other.width
        for name, points in other.points.items():
            _join(self.points[name], points, narrower)
        _join(self.undone, other.undone, narrower)
        for key, count in other.broken.items():
            self.broken[key // narrower] = self.broken.get(key // narrower, 0) + count
        self.changes = (self.changes + other.changes)[-_CHANGES:]
        self.reached, self.dropped = max(self.reached, other.reached), self.dropped + other.dropped

    def _take(self, key: int, part: list[Row]) -> None:
        for name in QUANTITIES:
            _widen(self.points[name], key, finite_values(part, name))
        lost = sum("loss" in row for row in part) - len(finite_values(part, "loss"))
        if lost:
            self.broken[key] = self.broken.get(key, 0) + lost
        self.dropped += sum("dropped" in row for row in part)
        self.changes += [
            (row["step"], str(restore_codes(row)["batch_change"])) for row in part if "batch_change" in row
        ]
        del self.changes[:-_CHANGES]


class _File:
    """One generation's metrics, as far as they were read. `limit`: the steps beyond it were done again."""

    def __init__(self, path: Path, limit: float) -> None:
        self.reader = RowReader(path, self._forget)
        self.limit = limit
        self.unread = True
        self._forget()

    def _forget(self) -> None:
        self.last, self.curves = 0, Curves(width=1)
        self.before_loss = math.inf  # the step before its first loss

    def take(self, rows: list[Row]) -> None:
        if math.isinf(self.before_loss):
            self.before_loss = next((row["step"] - 1 for row in rows if "loss" in row), math.inf)
        self.last = max([self.last, *map(itemgetter("step"), rows)])
        if (width := width_of(self.last)) > self.curves.width:
            narrow, self.curves = self.curves, Curves(width=width)
            self.curves.join(narrow)
        self.curves.add(rows, self.limit)


class GrowingCurves:
    """Reads a run's metrics incrementally. `breathe` is called between two blocks.

    A generation undoes the earlier rows after its resume step, and those from its first loss on. A file is read
    again when that changes which of its rows count.
    """

    def __init__(self, run: RunDir, breathe: Callable[[], None] = lambda: None) -> None:
        self._run = run
        self._breathe = breathe
        self._files: dict[Writer, _File] = {}
        self.behind = 0  # bytes that are still to be read

    @cached_property
    def _recorded(self) -> Mapping[Writer, int]:
        """The journal may lack a generation that began without a supervisor."""
        return read_resumes(self._run)

    def poll(self, history: History, most: float = _AT_ONCE) -> Curves:
        """Everything that was read so far, after reading about `most` more bytes.

        Raises:
            OSError: the metrics cannot be read.
        """
        known = {(job.number, item.number): item for job in history.attempts for item in job.generations}
        resumes = {at: item.resume_step for at, item in known.items() if item.resume_step is not None}
        resumes.update(self._recorded)
        start = self._read(resumes, most)
        whole = Curves(width=width_of(max((file.last for file in self._files.values()), default=0)))
        reached = 0
        for at in sorted(known.keys() | self._files.keys()):
            file, failure = self._files.get(at), known[at].failure if at in known else None
            resumed = int(min(reached, resumes.get(at, file.before_loss if file else reached)))
            whole.done_again_by[at] = reached - resumed
            if file:
                whole.join(file.curves)
            # As in the cost of a fault, the verdict tells how far a generation got: rows are only samples.
            last = failure.reached if failure and failure.step > 0 else file.last if file else 0
            reached = whole.last_steps[at] = max(resumed, last)
        whole.rows = max(0, whole.reached - start)
        return whole

    def _read(self, resumes: Mapping[Writer, int], most: float) -> int:
        """The newest file first, because it limits the older ones. Returns the step that the lineage starts from."""
        paths, limit = dict(metrics_files(self._run)), math.inf
        self.behind, growing = 0, sorted(paths)[-_GROWS:]
        for at in sorted(paths.keys() | resumes.keys(), reverse=True):
            if at in paths:
                file = self._files.get(at)
                if file is None or (limit != file.limit and min(limit, file.limit) < file.last):
                    file = self._files[at] = _File(paths[at], limit)
                file.limit = limit
                if file.unread or at in growing:
                    for rows in file.reader.blocks(most=most):
                        file.take(rows)
                        self._breathe()
                    most -= file.reader.taken
                    file.unread = file.reader.behind > 0
                    self.behind += file.reader.behind
                limit = min(limit, file.before_loss)
            limit = min(limit, resumes.get(at, limit))
        return 0 if math.isinf(limit) else int(limit)


def width_of(last: int) -> int:
    """Steps in a bucket of a curve whose last step this is."""
    width = 1
    while last // width >= _BUCKETS:
        width *= 2
    return width


def _buckets(rows: list[Row], steps: list[int], width: int) -> Iterator[tuple[int, list[Row]]]:
    begin = 0
    while begin < len(rows):
        key = steps[begin] // width
        end = bisect_left(steps, (key + 1) * width, begin)
        yield key, rows[begin:end]
        begin = end


def _widen(points: dict[int, Point], key: int, values: list[float]) -> None:
    if values:
        _join(points, {key: Point(low=min(values), high=max(values), total=sum(values), count=len(values))})


def _join(points: dict[int, Point], more: dict[int, Point], narrower: int = 1) -> None:
    for fine, other in more.items():
        mine = points.get(key := fine // narrower)
        if mine is None:
            points[key] = Point(low=other.low, high=other.high, total=other.total, count=other.count)
            continue
        mine.low, mine.high = min(mine.low, other.low), max(mine.high, other.high)
        mine.total, mine.count = mine.total + other.total, mine.count + other.count
