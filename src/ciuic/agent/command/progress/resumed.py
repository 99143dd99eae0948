"""Carries the length of the training bar over a restart, after which the bar may count from 0 again."""

import contextlib
from pathlib import Path

from ciuic.agent.command.progress.bars import TrainingBar
from ciuic.system import files


class BarMemory:
    """Stores the bar's length, only in a start that does not resume. `step`: the resume step, or 0."""

    def __init__(self, folder: Path, bar: TrainingBar, step: int) -> None:
        self._path, self._bar, self._kept = folder / "bar-total", bar, 0
        bar.resumed = step
        with contextlib.suppress(OSError, ValueError):
            bar.first_total = int(self._path.read_bytes()) if step else 0

    def keep(self) -> None:
        total = self._bar._length  # noqa: SLF001
        if not self._bar.resumed and total != self._kept:
            self._kept = total
            with contextlib.suppress(OSError):
                self._path.parent.mkdir(exist_ok=True)
                files.replace_file(self._path, str(total).encode())
