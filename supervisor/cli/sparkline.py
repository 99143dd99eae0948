"""Sparklines of the latest loss and throughput, for `ciuic status RUN`."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from contract.layout import RunDir
from contract.protocol.metrics import metrics_files, read_rows

_TAIL = 64 << 10  # bytes of the newest file
_BARS = "▁▂▃▄▅▆▇█"
_COLUMNS = 40


@dataclass(frozen=True, kw_only=True)
class Trend:
    """The newest steps of the newest generation that wrote any, in order."""

    first: int
    last: int
    loss: tuple[float, ...]
    tokens_per_s: tuple[float, ...]
    loss_nan: bool = False  # the newest loss is NaN or infinite


def read_trend(run: RunDir) -> Trend | None:
    """None while there are no metrics. Costs one read of the end of one file."""
    for _, path in reversed(metrics_files(run)):
        if rows := list(read_rows(path, _TAIL)):
            newest = [row for row in rows if "loss" in row][-1:]
            return Trend(
                first=rows[0]["step"],
                last=rows[-1]["step"],
                loss=_numbers(rows, "loss"),
                tokens_per_s=_numbers(rows, "tokens_per_s"),
                loss_nan=bool(newest) and not _numbers(newest, "loss"),
            )
    return None


def sparkline(values: Sequence[float], columns: int = _COLUMNS) -> str:
    """The values as bars, the greatest of each column, so that a spike stays; "" for none."""
    if not values:
        return ""
    count = min(columns, len(values))
    shown = [max(values[len(values) * at // count : len(values) * (at + 1) // count]) for at in range(count)]
    low, high = min(shown), max(shown)
    span = (high - low) or 1.0
    return "".join(_BARS[round((value - low) / span * (len(_BARS) - 1))] for value in shown)


def _numbers(rows: Sequence[Mapping[str, Any]], name: str) -> tuple[float, ...]:
    found = (row.get(name) for row in rows)
    return tuple(float(value) for value in found if isinstance(value, int | float) and math.isfinite(value))
