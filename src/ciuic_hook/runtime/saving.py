"""The request to save (SIGUSR1): all ranks act on it at the same step, then exit with 75.

The agent signals every rank, so they do not communicate until the signal arrives.
"""

from __future__ import annotations

import signal
import threading
import time
from typing import Any, NoReturn

from ciuic_hook.runtime.rank_state import Rank
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.progress import Capability, StopVote, offer
from ciuic_progress import DelayedSigterm, ExitCode, StopFlag

FEATURE = "saving on request"
_LAUNCHER_PAUSE_S = 1.0  # lets the agent hold the launcher, which would kill the ranks that exit later


class SaveRequest:
    """Handles requests to save during one training. Ranks do not communicate until the signal arrives."""

    _flag: StopFlag | None = None  # outlives a training: a late signal must neither kill nor get lost
    _handler: object = None
    _trainings = 0

    def __init__(self, rank: Rank) -> None:
        offer(rank.page, Capability.SAVE_ON_REQUEST)
        SaveRequest._trainings += 1
        self._rank = rank
        self._vote = StopVote(f"ciuic/save/{SaveRequest._trainings}").reached
        self._next_check, self._waits = 0.0, False
        self._delays_sigterm = isinstance(signal.getsignal(signal.SIGTERM), DelayedSigterm)

    @classmethod
    def listen(cls, rank: Rank) -> SaveRequest | None:
        """None if the signal cannot be ours."""
        if threading.current_thread() is not threading.main_thread():
            note("no checkpoint on pause or before the time limit: training is not in the main thread")
            return None
        handler = signal.getsignal(signal.SIGUSR1)
        if handler in (signal.SIG_DFL, signal.SIG_IGN):
            cls._flag = StopFlag.listen()
            cls._handler = signal.getsignal(signal.SIGUSR1)
            signal.siginterrupt(signal.SIGUSR1, False)
        elif handler is not cls._handler:
            _leave_to_program(rank)
            return None
        rank.update(saves=True)
        return cls(rank)

    def delay_sigterm_again(self) -> None:
        """For a framework that has replaced the handler with one that exits without saving."""
        flag = self._flag
        if self._delays_sigterm and flag is not None:
            DelayedSigterm.install(lambda: flag.requested)

    def due(self, step: int, *, ends_epoch: bool = False) -> bool:
        """Whether to save now. Every rank calls this after every optimizer step, and gets the same answer.

        A resume from an epoch's last step would skip what follows the epoch, so that save waits for one step.
        """
        self._waits = ends_epoch and not self._waits
        return not self._waits and self._stop_agreed(step)

    def _stop_agreed(self, step: int) -> bool:
        if not self._rank.record.saves:
            return False
        if (now := time.monotonic()) >= self._next_check:  # `getsignal` is slow
            self._next_check = now + 1.0
            if signal.getsignal(signal.SIGUSR1) is not self._handler:
                _leave_to_program(self._rank)
                self.close()
                return False
        if self._flag is None or not self._flag.requested:
            return False
        agreed = attempt(FEATURE, self._vote, step)
        if agreed is None:
            self.close()
        return bool(agreed)

    def leave(self, barrier: Any) -> NoReturn:
        """Exit once every rank has written its part."""
        barrier()
        attempt(FEATURE, lambda: self._rank.update(exit_code=int(ExitCode.SAVED)))
        if self._rank.record.world_size != 1:
            time.sleep(_LAUNCHER_PAUSE_S)
        raise SystemExit(int(ExitCode.SAVED))

    def close(self) -> None:
        """A rank that is leaving keeps its capability, which tells the agent that it has announced its exit."""
        if self._rank.record.exit_code is None:
            offer(self._rank.page, Capability.SAVE_ON_REQUEST, offered=False)
            self._rank.update(saves=False)


def _leave_to_program(rank: Rank) -> None:
    if rank.record.rank == 0 and not rank.reports_itself():
        note("the program handles SIGUSR1, so saving on pause and before the time limit is left to it")
