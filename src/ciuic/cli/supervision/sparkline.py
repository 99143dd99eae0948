"""Sparklines of the latest loss and throughput, for `ciuic status RUN`."""

from collections.abc import Sequence
from dataclasses import dataclass

from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.metrics import finite_values, newest_rows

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
    if not (rows := newest_rows(run)):
        return None
    newest = [row for row in rows if "loss" in row][-1:]
    return Trend(
        first=rows[0]["step"],
        last=rows[-1]["step"],
        loss=tuple(finite_values(rows, "loss")),
        tokens_per_s=tuple(finite_values(rows, "tokens_per_s")),
        loss_nan=bool(newest) and not finite_values(newest, "loss"),
    )


def sparkline(values: Sequence[float], columns: int = _COLUMNS) -> str:
    """The values as bars, the greatest of each column, so that a spike stays; "" for none."""
    if not values:
        return ""
    count = min(columns, len(values))
    shown = [max(values[len(values) * at // count : len(values) * (at + 1) // count]) for at in range(count)]
    low, high = min(shown), max(shown)
    span = (high - low) or 1.0
    return "".join(_BARS[round((value - low) / span * (len(_BARS) - 1))] for value in shown)
