"""Runs of scripts/train_trainer.py, observed through the script's own trace and not through ciuic."""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from benchmarks import runs
from benchmarks.runs import Launched, Supervised, rows
from ciuic.formats.journal.events import Body
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.layout import RunDir

SCRIPT = Path(__file__).resolve().with_name("scripts") / "train_trainer.py"
TORCHRUN = (str(Path(sys.executable).with_name("torchrun")), "--standalone", "--nproc_per_node", "2")
MARK = "BENCHMARK_FOLDER"


@dataclass(frozen=True, kw_only=True)
class Training:
    folder: Path
    hidden: int
    tokens: int
    steps: int
    save_steps: int
    ranks: int = 2

    @property
    def script(self) -> list[str]:
        return list(map(str, (SCRIPT, self.folder, self.hidden, self.tokens, self.steps, self.save_steps)))

    def supervised(self, settings: Sequence[str]) -> AbstractContextManager[Supervised]:
        """Under `ciuic run -- torchrun`."""
        arguments = ["--executor", "local", "--", *TORCHRUN[:-1], str(self.ranks), *self.script]
        return runs.submitted(self.folder / "runs", "run", arguments, settings, self._prepare())

    def under(self, command: Sequence[str]) -> AbstractContextManager[Launched]:
        """Under a command that includes `script`."""
        return runs.started(command, self.folder / "launcher", self._prepare())

    def undisturbed(self) -> None:
        """To its end under torchrun alone."""
        with self.under([*TORCHRUN, *self.script]) as launched:
            if launched.process.wait():
                raise SystemExit(f"{self.folder}: the undisturbed run failed")

    def starts(self, rank: int = 0) -> list[Path]:
        """The traces of a rank's processes that have completed a step, oldest first."""
        return sorted(path for path in self.folder.glob(f"trace/{rank}-*") if path.stat().st_size)

    def wrong_losses(self, reference: "Training") -> list[str]:
        """Every loss that a rank logged is compared, also those of repeated steps."""
        expected = {row["step"]: row["loss"] for row in rows(reference.starts()[0])}
        done = [row for rank in (0, 1) for path in self.starts(rank) for row in rows(path)]
        missing = set(range(1, max(row["step"] for row in done))) - {row["step"] for row in done}
        return [
            f"pid {row['pid']}, step {row['step']}: loss is {row['loss']}, not {expected.get(row['step'])}"
            for row in done
            if row["loss"] != expected.get(row["step"])
        ] + [f"step {step} is missing" for step in sorted(missing)]

    def _prepare(self) -> dict[str, str]:
        """Make the trace's folder; returns the variables of the run."""
        (self.folder / "trace").mkdir(parents=True)
        return {"OMP_NUM_THREADS": "1", MARK: str(self.folder)}


def events(run: RunDir) -> list[Body]:
    return [event.body for event in JournalReader(run.journal).new()]


def warm_starts(run: RunDir) -> int:
    """The generations that the journal calls warm."""
    return len({(body.attempt, body.generation) for body in events(run) if getattr(body, "warm", False)})
