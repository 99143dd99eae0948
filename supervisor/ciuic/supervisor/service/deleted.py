"""Runs whose directory was deleted under a running job: the alert, and ending that job without its records."""

import time
from collections.abc import Callable, Sequence

from ciuic.config import RunConfig
from ciuic.formats.journal.history import History
from ciuic.formats.layout import Root, RunDir
from ciuic.messages import Message
from ciuic.slurm.scheduler.orphans import Orphan, find_orphans, still_running
from ciuic.supervisor.adapters.journal import MemoryJournal
from ciuic.supervisor.adapters.runs import match_ids
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.policy.terminate import FORCE_S
from ciuic.supervisor.notify.dispatcher import AlertDispatcher
from ciuic.supervisor.service.full_disk import tell

_POLL_S = 1.0


class DeletedRuns:
    """Alerts about deleted runs whose job still runs. Each stays in memory until its outbox is empty."""

    def __init__(
        self, alerts: AlertDispatcher, clock: Callable[[], float], say: Callable[[str], None]
    ) -> None:
        self._alerts, self._clock, self._say = alerts, clock, say
        self.pending: list[tuple[MemoryJournal, RunConfig]] = []

    def add(self, run: RunDir, config: RunConfig, history: History) -> None:
        """`history`: as it was last known. Nothing is said of a run without a job."""
        if history.state.final or history.newest is None or history.newest.ended is not None:
            return
        self._say(still_running(run))
        journal, title = MemoryJournal(run, history, self._clock), Message("removal.alert_title")
        lines = [Message("removal.job_runs", name=run.run_id)]
        alert = build_alert(history, key="deleted", severity="critical", title=title, lines=lines)
        tell(journal, config, alert)
        self.pending.append((journal, config))

    def deliver(self) -> None:
        for journal, config in list(self.pending):
            self._alerts.deliver(journal, config.alerts.receivers, self._clock())
            if not journal.history.outbox:
                self._alerts.leave(journal.run.run_id)
                self.pending.remove((journal, config))


def orphans_named(root: Root, name: str) -> list[Orphan]:
    """The jobs of the only deleted run that `name` stands for."""
    for slurm in (False, True):
        found = find_orphans(root, slurm=slurm)
        if wanted := match_ids(name.rstrip("/").rpartition("/")[2], {item.run.run_id for item in found}):
            return [item for item in found if [item.run.run_id] == wanted]
    return []


def cancel_orphans(root: Root, orphans: Sequence[Orphan], wait_s: float) -> bool:
    """End them gently, and by force after a minute. Whether they are gone in time."""
    began, run, signalled = time.monotonic(), orphans[0].run, set()
    slurm = any(item.job_id for item in orphans)
    while orphans and (waited := time.monotonic() - began) < wait_s:
        force = waited >= FORCE_S
        signalled |= {
            (item, force) for item in orphans if (item, force) not in signalled and item.end(force=force)
        }
        time.sleep(_POLL_S)
        orphans = [item for item in find_orphans(root, slurm=slurm, known=orphans) if item.run == run]
    return not orphans
