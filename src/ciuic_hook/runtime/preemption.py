"""Lets a program that can save, and its launcher, outlive the SIGTERM with which a preemption's grace time begins."""

from __future__ import annotations

import os

from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import attempt

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_FEATURE = "saving on preemption"


def instrument(signal: Any) -> None:
    """A program can save once it catches SIGUSR1. A launcher's own handlers of SIGTERM would end its ranks."""
    install, launcher = signal.signal, process_role.is_launcher(os.getpid())

    def watched_install(signalnum: Any, handler: Any) -> Any:
        previous = install(signalnum, handler)
        listens = signalnum == signal.SIGUSR1 and callable(handler)
        unhandled = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        if (launcher and signalnum == signal.SIGTERM) or (listens and unhandled):
            attempt(_FEATURE, _delay, launcher)
        return previous

    watched_install.__wrapped__ = install  # type: ignore[attr-defined]
    signal.signal = watched_install
    if launcher:
        _delay(launcher)


def _delay(launcher: bool) -> None:
    from ciuic_progress import DelayedSigterm

    DelayedSigterm.install(_saving, _ranks_can_save if launcher else lambda: True)


def _saving() -> bool:
    return os.path.exists(os.path.join(process_role.directory(), f"{process_role.node()}-saving"))


def _ranks_can_save() -> bool:
    """Other ranks get the signal at once: they may have a use for it."""
    from ciuic_hook.shared.record import Source, read_records

    records = attempt(_FEATURE, read_records, process_role.directory(), process_role.node()) or ()
    return any(record.saves or record.source is Source.PROGRAM for record in records)
