"""Writes the metrics file of a custom script from the step and loss that the agent sees."""

import json
import math
from pathlib import Path

from contract import _nfs

_LEAST_INTERVAL_S = 1.0  # between rows without a new loss


class CurveWriter:
    """Appends rows to one generation's metrics file. A row holds only what is known.

    Rows are samples, not one per step: `steps` is the number of steps since the row before, and `step_s` their mean
    time. A file that the program writes itself is left to it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._size = 0
        self._ours = True
        self._step: int | None = None
        self._loss = math.nan
        self._tokens = 0
        self._stepped_at = 0.0
        self._written: tuple[int, int, float] | None = None  # step, tokens and time of the last row
        self._row: dict[str, float | None] = {}

    def note(
        self,
        step: int | None,
        loss: float | None,
        tokens: int | None,
        now: float,
        *,
        non_finite: bool = False,
    ) -> None:
        """Take the newest values; `now` is monotonic. Unknown: a step of None or 0, a loss of None or NaN, 0 tokens.

        `non_finite`: the loss is known to be NaN or infinite.
        """
        if not step or not self._ours:
            return
        if step != self._step:
            self._step, self._tokens, self._stepped_at = step, tokens or 0, now
        # A program repeats its last loss until it logs the next one.
        loss = math.inf if non_finite else loss
        fresh = loss is not None and not math.isnan(loss) and loss != self._loss
        written = self._written
        if (
            not fresh
            and written
            and (step == written[0] or self._stepped_at - written[2] < _LEAST_INTERVAL_S)
        ):
            return
        if written is not None and step == written[0]:
            self._row["steps"] = 0  # the loss came after its step
        else:
            self._row = self._new_row(step)
            self._written = (step, self._tokens, self._stepped_at)
        if (fresh or non_finite) and loss is not None:
            self._loss = loss
            self._row["loss"] = loss if math.isfinite(loss) else None
        self._append()

    def _new_row(self, step: int) -> dict[str, float | None]:
        row: dict[str, float | None] = {"step": step, "steps": 1}
        if self._tokens:
            row["tokens"] = self._tokens
        if self._written is not None:
            before, tokens, at = self._written
            seconds = self._stepped_at - at
            if step > before and seconds > 0:
                row |= {"steps": step - before, "step_s": round(seconds / (step - before), 6)}
                if 0 < tokens < self._tokens:
                    row["tokens_per_s"] = round((self._tokens - tokens) / seconds, 1)
        return row

    def _append(self) -> None:
        """A row that the file system refuses is lost; the next one starts on a line of its own."""
        try:
            self._path.parent.mkdir(exist_ok=True)
            with open(self._path, "ab", buffering=0, opener=_nfs.open_shared) as file:
                self._ours = file.tell() <= self._size
                if self._ours:
                    line = json.dumps(self._row).encode() + b"\n"
                    torn = file.tell() < self._size
                    line = b"\n" + line if torn else line
                    self._size = file.tell() + len(line)
                    file.write(line)
        except OSError:
            return
