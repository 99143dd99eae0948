"""The test's side of a gate. tests/programs/gate.py is the program's."""

import json
import os
import signal
from pathlib import Path
from typing import NamedTuple

from slurm.process_tree import current, read_process
from tests.waiting import wait_for


class Arrival(NamedTuple):
    """A rank at a gate. Attempt and generation are 0 without ciuic."""

    rank: int
    pid: int
    attempt: int
    generation: int


class Gate:
    """Holds ranks that have finished `step` steps until it is opened. By default it holds every rank of every start."""

    def __init__(self, project: Path, step: int, phase="step", *, rank="*", attempt="*", generation="*"):
        self.step, self.phase = step, phase
        folder = project / "gates"
        folder.mkdir(exist_ok=True)
        number = len(list(folder.glob("*.arrivals")))
        self._fifo = folder / f"{phase}-{step}-r{rank}-a{attempt}-g{generation}.{number}.fifo"
        self._arrivals = self._fifo.with_suffix(".arrivals")
        self._arrivals.touch()
        # A rank would pass a FIFO that has no writer yet.
        os.mkfifo(hidden := self._fifo.with_suffix(".new"))
        self._writer = os.open(hidden, os.O_RDWR)
        hidden.rename(self._fifo)

    def __repr__(self):
        return f"gate {self._fifo.stem}"

    def arrivals(self) -> list[Arrival]:
        """In their order, also of ranks that have died since."""
        *lines, _unfinished = self._arrivals.read_text().split("\n")
        return [Arrival(**json.loads(line)) for line in lines]

    def wait(self, ranks=1, seconds=200) -> list[Arrival]:
        """Until so many ranks have arrived. Under ciuic, use `Run.wait_at`."""
        wait_for(lambda: len(self.arrivals()) >= ranks, seconds, f"{ranks} ranks at {self}")
        return self.arrivals()

    def pid(self, rank=0) -> int:
        return [item.pid for item in self.arrivals() if item.rank == rank][-1]

    def kill(self, rank=0) -> None:
        """The rank dies at the gate, which then opens for the others and for the restart."""
        victim = read_process(self.pid(rank))
        os.kill(victim.pid, signal.SIGKILL)
        wait_for(lambda: not ((now := current(victim)) and now.alive), what=f"the death of rank {rank}")
        self.open()

    def open(self) -> None:
        if self._writer is not None:
            self._fifo.unlink(missing_ok=True)
            os.close(self._writer)
            self._writer = None
