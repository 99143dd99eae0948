"""Writes the metrics file of a custom script from the step and loss that the agent sees."""

import json
import math
from pathlib import Path

from ciuic.system import nfs

_LEAST_INTERVAL_S = 1.0  # between rows without a new loss


class CurveWriter:
    """Appends rows to one generation's metrics file. A row holds only what is known.

    Rows are samples, not one per step: `steps` is the number of steps since the row before, and `step_s` their mean
    time. The first step that is seen may be the resume step, so it gets a row only for a loss that names it.
    A file that the program writes itself is left to it: it has opened the file by its next step.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._size = 0
        self._ours = True
        self._step = 0
        self._reported: tuple[int, float] | None = None
        self._losses: dict[int, float] = {}  # by step, until that step is complete
        self._tokens = 0
        self._stepped_at = 0.0
        self._written: tuple[int, int, float] | None = None  # step, tokens and time of the last row
        self._row: dict[str, float | None] = {}

    def note(self, step: int, loss: float, tokens: int, now: float, *, loss_step: int = 0) -> None:
        """Take the newest values; `now` is monotonic. Unknown: a step of 0, a loss of NaN, 0 tokens.

        A loss that is not finite is given as infinity. `loss_step`: as in `PageReading`; if it is 0, `step` is taken.
        """
        if not step or not self._ours:
            return
        if step != self._step:
            self._step, self._tokens, self._stepped_at = step, tokens, now
        if not math.isnan(loss) and loss_step >= 0 and (loss_step, loss) != self._reported:
            self._reported = (loss_step, loss)
            if loss_step or (self._written and (self._row or step != self._written[0])):
                self._losses[loss_step or step] = loss
        for complete in sorted(key for key in self._losses if key <= step):
            self._write(complete, self._losses.pop(complete))
        if self._written is None:
            self._written = (step, tokens, now)
        elif step != self._written[0] and math.isinf(loss) and not loss_step:
            self._write(step, loss)
        elif step != self._written[0] and self._stepped_at - self._written[2] >= _LEAST_INTERVAL_S:
            self._write(step, math.nan)

    def _write(self, step: int, loss: float) -> None:
        """Within a training, rows are in the order of their steps, and a step has one finite loss."""
        last = self._written[0] if self._written and self._row else 0
        if step < last <= self._step or (step == last and "loss" in self._row and math.isfinite(loss)):
            return
        if step == last:
            self._row["steps"] = 0  # the loss came after its step
        else:
            self._row = self._new_row(step)
            self._written = (step, self._tokens, self._stepped_at)
        if not math.isnan(loss):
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
            with open(self._path, "ab" if self._size else "xb", buffering=0, opener=nfs.open_shared) as file:
                self._ours = file.tell() <= self._size
                if self._ours:
                    line = json.dumps(self._row).encode() + b"\n"
                    torn = file.tell() < self._size
                    line = b"\n" + line if torn else line
                    self._size = file.tell() + len(line)
                    file.write(line)
        except FileExistsError:
            self._ours = False
        except OSError:
            return
