"""Snapshots of the runs that the reconcile loop does not poll: unmanaged, finished or unreadable ones."""

import math
import os
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from ciuic.config import read_resolved
from ciuic.config.receivers import in_effect
from ciuic.formats.journal.history import History
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.notify.webhooks import webhook_for
from ciuic.supervisor.view.effective_state import snapshot
from ciuic.supervisor.view.last_poll import PollResult, RunSeen
from ciuic.supervisor.view.load import observe, read, read_journal
from ciuic.system.errors import plainly

_REFRESH_S = 2.0
_CPU_SHARE = 0.02  # with hundreds of finished runs, each is read less often
_BUDGET_S = 0.5  # a call starts no further read after this time
_HUNG_S = 3.0  # a slower read continues in the background


def shown_by_files(
    run: RunDir, now: float, monotonic: float, observer: Observer | None = None
) -> PollResult | None:
    """None if they cannot be read. `observer` keeps what one poll cannot show."""
    try:
        seen = read(run, now, monotonic, slurm=None, observer=observer)
    except (OSError, ValueError):
        return None
    return snapshot(seen, now)


@dataclass(kw_only=True)
class _Cached:
    """The last reading of one run's files, with its time and cost."""

    seen: RunSeen
    read_at: float = -math.inf  # monotonic; infinite while the read is in progress
    cost_s: float = 0.0
    journal_stamp: tuple[int, ...] | None = None
    damaged: History | None = None  # replaces what the daemon remembers

    def history(self, seen: RunSeen) -> History:
        return self.damaged if self.damaged and seen.state.final else seen.history

    def check_journal(self, run: RunDir) -> None:
        """The daemon no longer reads a finished run's journal, so it would miss later damage."""
        stamp: tuple[int, ...] = ()
        with suppress(FileNotFoundError):
            status = run.journal.stat()
            stamp = (status.st_ino, status.st_size, status.st_mtime_ns)
        if stamp != self.journal_stamp:
            _, history = read_journal(run)
            self.journal_stamp, self.damaged = stamp, history if history.lost or history.damaged else None


class Refresher:
    """Rereads the runs that the loop does not poll: even finished ones lose checkpoints. Thread-safe."""

    def __init__(self, root: Root) -> None:
        self._root = root
        self._lock = threading.Lock()
        self._cache: dict[str, _Cached] = {}

    def refreshed(self, runs: Sequence[RunSeen], first: Collection[str] = ()) -> list[RunSeen]:
        """The runs with what their files show. Those in `first` are read first, and more often."""
        with self._lock:
            idle = [seen for seen in runs if seen.shown is None or seen.state.final]
            cache = self._cache = {seen.run: self._cache.get(seen.run, _Cached(seen=seen)) for seen in idle}
            start, total_s = time.monotonic(), sum(item.cost_s for item in cache.values())
            for seen in sorted(idle, key=lambda seen: (seen.run not in first, cache[seen.run].read_at)):
                item = cache[seen.run]
                every_s = max(_REFRESH_S, (item.cost_s if seen.run in first else total_s) / _CPU_SHARE)
                due = start - item.read_at >= (every_s if item.seen.history is seen.history else 0)
                if due and time.monotonic() - start < _BUDGET_S:
                    item.seen, item.read_at = replace(seen, shown=None), math.inf
                    thread = threading.Thread(target=self._read, args=(item,), name="refresh", daemon=True)
                    thread.start()
                    thread.join(_HUNG_S)
            fresh = {
                seen.run: replace(cache[seen.run].seen, history=cache[seen.run].history(seen))
                for seen in idle
            }
        return [_with_alerts(fresh.get(seen.run, seen)) for seen in runs]

    def _read(self, item: _Cached) -> None:
        try:
            run, now = self._root.run(item.seen.run), time.time()
            config = read_resolved(run.config)
            if item.seen.state.final:
                item.check_journal(run)
            reading = observe(run, config, item.history(item.seen), now, time.monotonic())
            supervised = has_own_supervisor(run) and current_holder(supervisor_root(run)) is not None
            item.seen = replace(item.seen, shown=snapshot(reading, now, supervised=supervised))
        except Exception as error:  # damage of any kind affects only this run
            item.seen = replace(item.seen, problem=plainly(error))
        item.cost_s, item.read_at = time.thread_time(), time.monotonic()


def _with_alerts(seen: RunSeen) -> RunSeen:
    if seen.shown is None:
        return seen
    receivers = in_effect(seen.shown.config.alerts.receivers)
    problems = (webhook_for(receiver, os.environ).problem for receiver in receivers)
    return replace(seen, alerts_configured=not all(problems))
