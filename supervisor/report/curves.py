"""Downsamples a run's metrics to the minimum, maximum and mean of each bucket, so that spikes stay visible.

Buckets are powers of two of steps, so that one more step moves no other point.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from contract.checkpoints.manifest import read_resumes
from contract.journaling.history import History
from contract.layout import RunDir
from contract.messages import restore_codes
from contract.protocol.metrics import Row, metrics_files, read_blocks, read_rows, row_of
from contract.schedule import INNER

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
_TAIL = 1 << 16
_CHANGES = 200
_NUMBERS = (float, int)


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

    def add(self, values: Sequence[float]) -> None:
        self.low, self.high = min(self.low, *values), max(self.high, *values)
        self.total, self.count = self.total + sum(values), self.count + len(values)


@dataclass(kw_only=True)
class Curves:
    """What the metrics say, bucket by bucket (its number times `width` is its first step).

    `undone`: losses of steps that a later generation did again. `broken`: buckets with a loss that was not finite.
    `changes`: (step, reason) of the newest changes of the batch plan. `rows` counts the steps of the lineage, `reached` is the last of them.
    `done_again_by`: (attempt, generation) → rows that its resume undid; only where all was read at once.
    """

    width: int
    points: dict[str, dict[int, Point]] = field(default_factory=lambda: {name: {} for name in QUANTITIES})
    undone: dict[int, Point] = field(default_factory=dict)
    broken: dict[int, int] = field(default_factory=dict)
    changes: list[tuple[int, str]] = field(default_factory=list)
    rows: int = 0
    reached: int = 0
    undone_rows: int = 0
    dropped: int = 0
    done_again_by: Counter[tuple[int, int]] = field(default_factory=Counter)

    def add(self, rows: list[Row], limit: float) -> None:
        """Rows of one generation, which are sorted in place; those beyond `limit` were done again later."""
        rows.sort(key=itemgetter("step"))
        steps = [row["step"] for row in rows]
        kept = bisect_right(steps, limit)
        self.rows += _steps_in(rows[:kept])
        self.reached = max(self.reached, *steps[:kept][-1:], 0)
        self.undone_rows += _steps_in(rows[kept:])
        for key, part in _buckets(rows[:kept], steps[:kept], self.width):
            self._take(key, part)
        for key, part in _buckets(rows[kept:], steps[kept:], self.width):
            _widen(self.undone, key, _values(part, "loss"))

    def join(self, other: "Curves") -> None:
        """Add what other rows came to, whose buckets are as wide as ours or narrower by a power of two."""
        narrower = self.width // other.width
        for name, points in other.points.items():
            _join(self.points[name], points, narrower)
        _join(self.undone, other.undone, narrower)
        for key, count in other.broken.items():
            self.broken[key // narrower] = self.broken.get(key // narrower, 0) + count
        self.changes = (self.changes + other.changes)[-_CHANGES:]
        self.rows, self.undone_rows = self.rows + other.rows, self.undone_rows + other.undone_rows
        self.reached, self.dropped = max(self.reached, other.reached), self.dropped + other.dropped

    def _take(self, key: int, part: list[Row]) -> None:
        for name in QUANTITIES:
            _widen(self.points[name], key, _values(part, name))
        lost = sum("loss" in row for row in part) - len(_values(part, "loss"))
        if lost:
            self.broken[key] = self.broken.get(key, 0) + lost
        self.dropped += sum("dropped" in row for row in part)
        self.changes += [
            (row["step"], str(restore_codes(row)["batch_change"])) for row in part if "batch_change" in row
        ]
        del self.changes[:-_CHANGES]


def _steps_in(rows: list[Row]) -> int:
    """A row is one step, but for the samples of a custom script."""
    if not rows or "steps" not in rows[0]:
        return len(rows)
    return sum(count if isinstance(count := row.get("steps"), int) else 1 for row in rows)


def resume_steps(run: RunDir, history: History) -> dict[tuple[int, int], int]:
    """Where each generation began: as the journal tells, else, for a sampled curve, just before its first row."""
    found = {
        (attempt.number, generation.number): generation.resume_step
        for attempt in history.attempts
        for generation in attempt.generations
        if generation.resume_step is not None
    }
    for writer, path in metrics_files(run):
        if writer not in found:
            with path.open("rb") as file:
                first = row_of(file.readline(_TAIL))
            if first is not None and "steps" in first:
                found[writer] = first["step"] - 1
    return found


def read_curves(run: RunDir, history: History | None = None) -> Curves:
    """Everything that the run's generations wrote; one pass over the files.

    `history`: of a custom script, whose resumes are not recorded beside its checkpoints.
    """
    found = metrics_files(run)
    resumes = {**(resume_steps(run, history) if history else {}), **read_resumes(run)}
    last = max((row["step"] for _, path in found for row in read_rows(path, _TAIL)), default=0)
    curves = Curves(width=width_of(last))
    for writer, path in found:
        later = {other: step for other, step in sorted(resumes.items()) if other > writer}
        limit = min(later.values(), default=math.inf)
        for rows in read_blocks(path):
            curves.add(rows, limit)
            curves.done_again_by.update(_undone_by(rows, limit, later))
    return curves


def _undone_by(
    rows: list[Row], limit: float, later: Mapping[tuple[int, int], int]
) -> Iterator[tuple[int, int]]:
    """Of each row beyond `limit`, the first resume from before it."""
    for row in reversed(rows):
        step = row["step"]
        if step <= limit:
            return
        yield from [next(other for other, resumed in later.items() if resumed < step)] * _steps_in([row])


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


def _values(rows: list[Row], name: str) -> list[float]:
    return [value for row in rows if (value := row.get(name)).__class__ in _NUMBERS and math.isfinite(value)]


def _widen(points: dict[int, Point], key: int, values: list[float]) -> None:
    if not values:
        return
    if key in points:
        points[key].add(values)
    else:
        points[key] = Point(low=min(values), high=max(values), total=sum(values), count=len(values))


def _join(points: dict[int, Point], more: dict[int, Point], narrower: int) -> None:
    for fine, other in more.items():
        key = fine // narrower
        mine = points.get(key)
        if mine is None:
            points[key] = Point(low=other.low, high=other.high, total=other.total, count=other.count)
            continue
        mine.low, mine.high = min(mine.low, other.low), max(mine.high, other.high)
        mine.total, mine.count = mine.total + other.total, mine.count + other.count
