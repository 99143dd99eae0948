"""The test's side of a gate. tests/programs/gate.py is the program's."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from ciuic.system.process_tree import Process, current, send
from tests.waiting import wait_for


class Arrival(NamedTuple):
    """A rank at a gate. Attempt and generation are 0 without ciuic."""

    rank: int
    pid: int
    attempt: int
    generation: int
    started: int  # tells a reused pid apart

    @property
    def process(self) -> Process | None:
        """None once it has died."""
        found = current(Process(pid=self.pid, started=self.started))
        return found if found and found.alive else None

    @property
    def wakeups(self) -> int | None:
        """How often its main thread has slept and woken. At a gate, only a signal adds to that."""
        with suppress(FileNotFoundError, ProcessLookupError):
            status = Path(f"/proc/{self.pid}/status").read_text()
            return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
        return None


class Gate:
    """Holds ranks that have finished `step` steps until it is opened. By default it holds every rank of every start."""

    def __init__(self, project: Path, step: int, phase="step", *, rank="*", attempt="*", generation="*"):
        self.step, self.phase = step, phase
        folder = project / "gates"
        folder.mkdir(exist_ok=True)
        number = len(list(folder.glob("*.arrivals")))
        self._fifo = folder / f"{number:04d}.{phase}-{step}-r{rank}-a{attempt}-g{generation}.fifo"
        self._arrivals = self._fifo.with_suffix(".arrivals")
        self._arrivals.touch()
        # A rank would pass a FIFO that has no writer yet.
        os.mkfifo(hidden := self._fifo.with_suffix(".new"))
        self._writer = os.open(hidden, os.O_RDWR)
        hidden.rename(self._fifo)

    def __repr__(self):
        return f"gate {self._fifo.stem.partition('.')[2]}"

    @property
    def closed(self) -> bool:
        return self._writer is not None

    def held(self) -> dict[int, Arrival]:
        """The living ranks at the gate."""
        assert self.closed, f"{self} was opened for good; make one gate for each fault"
        return {item.rank: item for item in self.arrived() if item.process}

    def arrived(self) -> list[Arrival]:
        *lines, _unfinished = self._arrivals.read_text().split("\n")
        return [Arrival(**json.loads(line)) for line in lines]

    def arrivals(self) -> int:
        """How many ranks have come here. Unlike `held`, it also counts those in a container."""
        return self._arrivals.read_text().count("\n")

    def wait(self, ranks=1, seconds=200) -> None:
        """Until so many ranks are held. Under ciuic, use `Run.wait_at`."""
        wait_for(lambda: len(self.held()) >= ranks, seconds, f"{ranks} ranks at {self}")

    def pid(self, rank=0) -> int:
        return self._arrival(rank).pid

    def kill(self, rank=0) -> None:
        """The rank dies at the gate, which then opens for the others. The restart never finds it."""
        victim = self._arrival(rank)
        self._fifo.unlink()
        send(victim.process, signal.SIGKILL)
        wait_for(lambda: not victim.process, what=f"the death of rank {rank}")
        self.open()

    def open(self) -> None:
        if self.closed:
            self._fifo.unlink(missing_ok=True)
            os.close(self._writer)
            self._writer = None

    @contextmanager
    def opened_after_signal(self) -> Iterator[None]:
        """Opens once the block has ended, and a signal has woken or ended each held rank."""
        before = {item: item.wakeups for item in self.held().values()}
        assert before, f"no rank is at {self}"
        yield
        wait_for(lambda: all(item.wakeups != count for item, count in before.items()), what="the signal")
        self.open()

    def _arrival(self, rank: int) -> Arrival:
        held = self.held()
        assert rank in held, f"rank {rank} is not at {self}, which holds the ranks {sorted(held)}"
        return held[rank]


def standin_gate(folder: Path, step: int, **only) -> Gate:
    """Without a `Harness`: a pausable gate for tests/standin.py with `--gates FOLDER`."""
    folder.mkdir(exist_ok=True)
    shutil.copy(Path(__file__).parents[1] / "programs/gate.py", folder)
    return Gate(folder, step, "pausable", **only)
