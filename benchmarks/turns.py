"""Jobs that exist at once and take turns, so that the machine's drift affects all alike.

All processes of a job, its launcher or supervisor included, are stopped while another job runs. Each job has its own
clock, which advances only in its turns.
"""

import os
import signal
import time
from bisect import bisect
from contextlib import suppress
from pathlib import Path

from benchmarks import runs
from benchmarks.unchanged.stock import MARK


class Turns:
    """Of the job whose processes have this folder in their environment. It begins stopped."""

    def __init__(self, folder: Path) -> None:
        self._mark = f"{MARK}={folder}".encode()
        self._known: dict[int, bool] = {}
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

    def _processes(self) -> list[int]:
        alive = {int(name) for name in os.listdir("/proc") if name.isdecimal()}  # noqa: PTH208
        self._known = {pid: own for pid, own in self._known.items() if pid in alive}
        for pid in alive - self._known.keys():
            with suppress(OSError):
                if variables := Path(f"/proc/{pid}/environ").read_bytes():  # empty during an exec
                    self._known[pid] = self._mark in variables.split(b"\0")
        return sorted(pid for pid, own in self._known.items() if own)
