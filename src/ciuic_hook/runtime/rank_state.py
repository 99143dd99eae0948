"""What a registered rank shares with the agent: its record, its progress and its stack dumps."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic_hook.shared import process_role
from ciuic_hook.shared.progress import Phase, ProgressRecord
from ciuic_hook.shared.record import RankRecord, Source, record_path, write_record
from ciuic_progress import _COUNTER

_STACKS = ".stacks"


class Page(ProgressRecord):
    """The rank's progress record, with the access to its counter that only the hook needs."""

    def tick(self) -> None:
        """Count as progress, with step and phase unchanged."""
        self._ints[_COUNTER] += 1

    @property
    def counter(self) -> int:
        return self._ints[_COUNTER]


class Rank:
    """This process as the agent sees it."""

    def __init__(self, record: RankRecord) -> None:
        self.record, self.page = record, Page(Path(record.page))
        self._directory, self._node = process_role.directory(), process_role.node()
        self.path = record_path(self._directory, self._node, record.pid)
        self.raised = (0, Phase.UNKNOWN)  # the id of the exception that has ended a training, and its phase
        self._stacks: int | None = None
        self._lock = threading.RLock()

    def write(self) -> None:
        write_record(self._directory, self._node, self.record)

    def update(self, **changes: Any) -> None:
        """Change the record. One that a descendant has removed returns only with a confirmation."""
        with self._lock:
            before, self.record = self.record, replace(self.record, **changes)
            if self.record != before and (self.record.confirmed or os.path.exists(self.path)):
                self.write()

    def reports_itself(self) -> bool:
        """Whether the program writes the progress record, so that the hook must not."""
        return self.record.source is Source.PROGRAM

    def offer_stacks(self) -> None:
        """Write stacks on the signal of `ciuic.formats.protocol.evidence`, unless the program handles that itself."""
        if signal.getsignal(signal.SIGUSR2) not in (signal.SIG_DFL, signal.SIG_IGN):
            return
        if self._stacks is None:
            self._stacks = os.open(self.record.page + _STACKS, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        faulthandler.unregister(signal.SIGUSR2)  # else `register` assumes that its handler is still in place
        faulthandler.register(signal.SIGUSR2, file=self._stacks, all_threads=True)

    def check_stack_signal(self) -> None:
        """Withdraw the offer once the program handles the signal: submitit, for one, would requeue the job."""
        if self._stacks is not None and callable(signal.getsignal(signal.SIGUSR2)):
            self._stacks = None
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.record.page + _STACKS)
