"""A shutdown sends SIGTERM to every process, in any order. A program that saves on it must get to finish."""

import os
import time

from ciuic.agent.wakeup import Wake
from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import SIGTERM_MARKER
from ciuic.slurm.sbatch.shell import ENDING

_SAVE_S = 120.0
_ORDER_S = 1.5  # so much later than the program may the agent get the signal
_RECHECK_S = 10.0


class Shutdown:
    """Detects a machine's shutdown, only if `expected`: a custom script saves on SIGTERM and continues later."""

    def __init__(self, run: RunDir, attempt: int, signals: Wake, *, local_script: bool) -> None:
        self.expected = local_script and os.access(run.path / SIGTERM_MARKER, os.F_OK)
        self._folder, self._signals = run.attempt(attempt).submission, signals
        self._began_at, self._waited_at = float("inf"), float("-inf")

    def in_progress(self) -> bool:
        """Whether the agent has a SIGTERM that is not ciuic's own cancel."""
        if not (self.expected and self._signals.terminated):
            return False
        self._began_at = min(self._began_at, time.monotonic())
        cancelled = os.access(self._folder / ENDING, os.F_OK) or not os.access(self._folder, os.F_OK)
        return not cancelled and time.monotonic() - self._began_at < _SAVE_S

    def explains(self, code: int) -> bool:
        """Whether it has caused this exit. One with 0 would complete the run, so the signal is briefly awaited."""
        if self.expected and not code and time.monotonic() - self._waited_at > _RECHECK_S:
            self._waited_at = time.monotonic()
            while (
                not self._signals.terminated and (left_s := self._waited_at + _ORDER_S - time.monotonic()) > 0
            ):
                self._signals.sleep((), left_s)
        return self.in_progress()
