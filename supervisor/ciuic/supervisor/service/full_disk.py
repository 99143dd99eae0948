"""Watches a run whose directory cannot be written. Nothing is done to its job, as no intent can be recorded.

Alerts are queued and delivered in memory, and enter the journal with their own times once it takes data again.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from ciuic.config import RunConfig, read_resolved
from ciuic.config.receivers import in_effect
from ciuic.formats.journal.events import AlertQueued
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.requests import RequestKind
from ciuic.supervisor.adapters.disk import describe, probe
from ciuic.supervisor.adapters.journal import EventLog, JournalWriter, MemoryJournal
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.alerting import full_disk
from ciuic.supervisor.core.alerting.outbox import to_queue
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.notify.dispatcher import AlertDispatcher
from ciuic.supervisor.view.last_poll import PollResult

_PROBE_S = 10.0
_CALM_S = 30.0  # without a disk error before the all-clear: a failed save frees its space and fills it again
_RETRY_S = 10.0  # between tries where the probe passes and a real write does not


@dataclass(frozen=True, kw_only=True)
class _Outage:
    config: RunConfig
    journal: MemoryJournal
    observer: Observer


class DiskWatch:
    """Probes a run's disk. While it is unwritable, observes and alerts but never acts. `clock`: UTC seconds."""

    def __init__(
        self, run: RunDir, alerts: AlertDispatcher, clock: Callable[[], float], monotonic: Callable[[], float]
    ) -> None:
        self._run, self._alerts, self._clock, self._monotonic = run, alerts, clock, monotonic
        self._outage: _Outage | None = None
        self._probed_at = -math.inf
        self._failed_at = monotonic()
        self._passed = False  # whether the last check let a round begin
        self._unforeseen: tuple[float, OSError] | None = None

    @property
    def suspended(self) -> bool:
        return self._outage is not None

    @property
    def delivering(self) -> bool:
        """Whether an alert in memory still waits for its first try."""
        outage = self._outage
        if outage is None or self._alerts.held(outage.journal, outage.config.alerts.receivers, self._clock()):
            return False
        return any(not state.tries for state in outage.journal.history.outbox.values())

    def check(self, *, now: bool = False) -> None:
        """Probe the disk: every few seconds, or `now`, before something that needs space.

        Raises:
            OSError: it takes no data.
        """
        moment, self._passed = self._monotonic(), False
        if self._unforeseen is not None and moment - self._unforeseen[0] < _RETRY_S:
            raise self._unforeseen[1].with_traceback(None)
        if now or moment - self._probed_at >= _PROBE_S:
            self._probed_at = moment
            if error := probe(self._run.path):
                raise error
        self._passed = True

    def watch(
        self, error: OSError, history: History, job: Callable[[RunConfig, History, int], QueueReading]
    ) -> PollResult:
        """One round without the journal: observe, judge and queue alerts. `history`: as far as it is recorded."""
        self._failed_at = self._monotonic()
        if self._passed:
            self._passed, self._unforeseen = False, (self._failed_at, error)
        outage = self._outage = self._outage or _Outage(
            config=read_resolved(self._run.config),
            journal=MemoryJournal(self._run, history, self._clock),
            observer=Observer(self._run),
        )
        config, journal, problem = outage.config, outage.journal, describe(self._run.path, error)
        if not history.state.final:
            tell(
                journal,
                config,
                full_disk.unwritable(journal.history, problem, str(self._run.path), self._clock()),
            )
        observation = outage.observer.poll(
            config, lambda number: job(config, history, number), self._monotonic()
        )
        now = self._clock()
        verdict = judge(observation, history, config, now)
        # `ciuic cancel` may have ended the job itself.
        cancelling = any(request.kind is RequestKind.CANCEL for request in observation.requests)
        if not history.state.final and not cancelling:
            tell(journal, config, full_disk.ended(journal.history, observation, verdict, problem, now))
        return PollResult(
            at=now, observation=observation, verdict=verdict, actions=(), config=config, disk_problem=problem
        )

    def deliver(self) -> None:
        """Send what `watch` has queued, and what was waiting before."""
        if self._outage is not None:
            self._alerts.deliver(self._outage.journal, self._outage.config.alerts.receivers, self._clock())

    def resume(self, journal: JournalWriter) -> None:
        """Record what happened meanwhile.

        Raises:
            OSError: the journal does not take it; the rest stays in memory.
        """
        if self._outage is not None:
            self._outage.journal.move_to(journal)
            self._outage = None

    def tell_all_clear(self, journal: JournalWriter, config: RunConfig) -> None:
        """Once the disk has taken data for a while."""
        if full_disk.open_key(journal.history) and self._monotonic() - self._failed_at >= _CALM_S:
            tell(
                journal, config, None if journal.history.state.final else full_disk.writable(journal.history)
            )


def tell(journal: EventLog, config: RunConfig, alert: AlertQueued | None) -> None:
    if alert is not None and alert.key not in journal.history.open_keys:
        journal.append(to_queue(alert, in_effect(config.alerts.receivers), full_text=config.alerts.full_text))
