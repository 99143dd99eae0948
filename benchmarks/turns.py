"""Two ways to run jobs so that the machine's drift affects all alike: in turns, or side by side."""

import os
import signal
import time
from bisect import bisect
from contextlib import suppress
from pathlib import Path

from benchmarks import runs
from benchmarks.unchanged.stock import MARK


class Processes:
    """Of the job that has this folder in its environment, its launcher or supervisor included."""

    def __init__(self, folder: Path) -> None:
        self._mark = f"{MARK}={folder}".encode()
        self._known: dict[int, bool] = {}

    def find(self) -> list[int]:
        alive = {int(name) for name in os.listdir("/proc") if name.isdecimal()}  # noqa: PTH208
        self._known = {pid: own for pid, own in self._known.items() if pid in alive}
        for pid in alive - self._known.keys():
            with suppress(OSError):
                if variables := Path(f"/proc/{pid}/environ").read_bytes():  # empty during an exec
                    self._known[pid] = self._mark in variables.split(b"\0")
        return sorted(pid for pid, own in self._known.items() if own)

    def cpu_s(self, but: list[int]) -> float:
        ticks = 0
        for pid in set(self.find()) - set(but):
            with suppress(OSError):
                ticks += sum(
                    map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15])
                )
        return ticks / os.sysconf("SC_CLK_TCK")


class Turns:
    """All processes of a job are stopped while another job runs, and its clock with them. It begins stopped."""

    def __init__(self, folder: Path) -> None:
        self._processes = Processes(folder).find
        self._began: list[float] = []  # each turn's start on the monotonic clock
        self._totals = [0.0]  # the job's own clock at each turn's start, and at the last one's end
        self._stopped: list[int] = []
        self._stop()

    def run(self, seconds: float) -> None:
        self.release()
        self._began.append(time.monotonic())
        time.sleep(seconds)
        self._totals.append(self._totals[-1] + self._stop() - self._began[-1])

    def release(self) -> None:
        runs.send(self._stopped[::-1], signal.SIGCONT)

    def clock(self, monotonic: float = float("inf")) -> float:
        """The seconds for which the job had run by then."""
        if not (turn := bisect(self._began, monotonic)):
            return 0.0
        return min(self._totals[turn], self._totals[turn - 1] + monotonic - self._began[turn - 1])

    def _stop(self) -> float:
        """Parents first. Returns when the processes of the last turn were stopped."""
        runs.send(self._stopped, signal.SIGSTOP)
        ended = time.monotonic()
        while new := sorted(set(found := self._processes()) - set(self._stopped)):
            runs.send(new, signal.SIGSTOP)
            self._stopped = found
        self._stopped = found
        return ended


class SideBySide:
    """Ranks run at once, each on one core, and exchange cores at each call of `run`.

    The other processes of their jobs use any core, so they delay all ranks alike. `barrier`: the folder in which each
    rank leaves its PID before its first step.
    """

    def __init__(self, barrier: Path) -> None:
        self._barrier, self._cores = barrier, sorted(os.sched_getaffinity(0))[:2]
        barrier.mkdir(parents=True)

    @property
    def ranks(self) -> list[int]:
        return sorted(int(path.name) for path in self._barrier.iterdir())

    def run(self, seconds: float) -> None:
        self._cores.reverse()
        for pid, core in zip(self.ranks, self._cores, strict=False):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(pid, {core})
        time.sleep(seconds)

    def release(self) -> None:
        """Nothing is stopped."""

    def clock(self, monotonic: float | None = None) -> float:
        return time.monotonic() if monotonic is None else monotonic
