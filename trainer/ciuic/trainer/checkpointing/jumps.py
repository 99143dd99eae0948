"""Records a jump of the loss, and names the checkpoint that retention must leave."""

import contextlib

from ciuic.formats.checkpoints import manifest
from ciuic.trainer.runtime.worker import Worker
from ciuic_hook.shared.measuring.loss_level import LossLevel
from ciuic_hook.shared.saves.ledger import JUMPS, EntryReader, Kind, LedgerEntry, write_entry


class Jumps:
    """Detects jumps of the loss on rank 0, and records the last checkpoint before each."""

    def __init__(self, worker: Worker) -> None:
        self._worker, self._directory = worker, worker.run.path / JUMPS
        known = EntryReader(str(self._directory)).read()
        self._level = LossLevel(**known[-1].source) if known else LossLevel()

    @property
    def last_good(self) -> int | None:
        """While the loss is up: the last step after which it was as usual."""
        return self._level.since - 2 if self._level.since else None

    def add(self, step: int, loss: float, rate: float) -> None:
        if not self._level.add(step, loss, rate):
            return
        run, at = self._worker.run, (self._worker.attempt, self._worker.generation)
        with contextlib.suppress(OSError, ValueError):  # a full disk must not end the training
            resumes, last = manifest.read_resumes(run), self.last_good or 0
            found = (manifest.examine(path, deep=False) for path in manifest.directories(run))
            saves = [
                (it.step, str(it.path))
                for it in found
                if it.valid
                and it.step <= last
                and manifest.in_lineage(it.step, (it.attempt, it.generation), resumes)
            ]
            saved, kept = max(saves, default=(None, ""))
            self._directory.mkdir(exist_ok=True)
            write_entry(
                str(self._directory),
                LedgerEntry(Kind.JUMPED, *at, step=saved, kept=kept, source=self._level.facts()),
            )
