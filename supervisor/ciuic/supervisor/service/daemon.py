"""The daemon: discovers the runs under a root and reconciles each. Jobs keep running when it exits."""

import gc
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ciuic.formats.journal.history import History
from ciuic.formats.layout import Root, RunDir
from ciuic.messages import Message, join
from ciuic.supervisor.adapters.leadership import AnyLeadership, OvertakenError
from ciuic.supervisor.adapters.queues import Queues
from ciuic.supervisor.adapters.runs import runs_under
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.notify.deadman import Ping
from ciuic.supervisor.notify.dispatcher import AlertDispatcher
from ciuic.supervisor.notify.http import TIMEOUT_S
from ciuic.supervisor.service.deleted import DeletedRuns
from ciuic.supervisor.service.reconcile import RunReconciler, SharedServices
from ciuic.supervisor.service.signals import StopSignal
from ciuic.supervisor.service.systemd import Notifier
from ciuic.supervisor.service.thread_pool import RoundPool, Turn
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.system import nfs
from ciuic.system.installation import package_version

if TYPE_CHECKING:
    from ciuic.supervisor.dashboard.auth import Place
    from ciuic.supervisor.dashboard.server import Server
    from ciuic.supervisor.service.exporter import Exporter

_DISCOVER_S = 1.0
_IDLE_S = 0.5  # the counter of the leadership moves at least so often
_ONCE_LIMIT_S = 120.0
_READY_S = 60.0  # a run whose first poll is not done by then does not keep the others waiting
_GC_OBJECTS = 200_000
_PATIENCE_S = 1.0  # a round that takes longer keeps nobody waiting
_TELL_LATE_S = 5.0
_UNPACED_S = 1.0  # rounds once a second cost so little that nobody need slow down
_SLOWEST_S = 4.0  # the longest wait for that; after five seconds, readers/rundir.py assumes a suspension
_SHARE = 0.1  # of a core, at most: with more to look at, rounds come less often
_PROBE_S = 0.1  # between rounds, one run is probed for a killed worker so often
_PROBED_NODES = 1024  # of all runs; from here on, polling is load enough for the file system


@dataclass(frozen=True, kw_only=True)
class Options:
    """`once`: one complete poll of every run, what is due done, and out. `until_done`: out when all runs are final.

    `ping_s`: seconds between two signs of life, where CIUIC_PING_URL names somebody who waits for them.
    `metrics_port`: where /metrics is served on this host; 0: nowhere. `page`: where the live page is; None: nowhere.
    """

    once: bool = False
    until_done: bool = False
    ping_s: float = 60.0
    metrics_port: int = 0
    page: "Place | None" = None


@dataclass(frozen=True, kw_only=True)
class Clocks:
    """`wall`: UTC seconds, for the journal; `monotonic`: seconds of this process's own clock, for everything else."""

    wall: Callable[[], float] = time.time
    monotonic: Callable[[], float] = time.monotonic


class Daemon:
    """The supervisor's main loop over a root's runs. Each pass first checks leadership. `say` gets log lines."""

    def __init__(
        self,
        root: Root,
        leadership: AnyLeadership,
        options: Options,
        say: Callable[[str], None],
        clocks: Clocks = Clocks(),
    ) -> None:
        # Each round replaces the objects of every heartbeat. Searching those for cycles is wasted time.
        gc.set_threshold(_GC_OBJECTS)
        self._now = clocks.monotonic
        self._root = root
        self._leadership = leadership
        self._options = options
        self._notify = Notifier()
        self._ready = False
        self._runs: dict[str, RunReconciler] = {}
        self._discovered_at: float | None = None
        self._turn = Turn()
        self._pool = RoundPool(self._turn, _PATIENCE_S)
        self._probes = 0
        self._costs: dict[str, float] = {}  # run → processor time of a round, smoothed
        # Runs whose round does not come back → since when (monotonic), and whether that was told.
        self._late: dict[str, tuple[float, bool]] = {}
        self._ping = Ping(os.environ, options.ping_s, say, clocks.monotonic)
        self._services = make_services(
            leadership, say, lambda: [run.history for run in self._runs.values()], self._turn, clocks
        )
        self._deleted = DeletedRuns(self._services.alerts, clocks.wall, self._services.say)
        self._exporter = _exporter(root, self._seen, options.metrics_port) if options.metrics_port else None
        self._page = _page(options.page, root, self._seen, say) if options.page else None

    def run(self) -> int:
        """Until told to stop (0), or overtaken by another supervisor (1)."""
        self._services.say(
            Message("daemon.started", root=self._root.path, epoch=self._leadership.epoch, pid=os.getpid())
        )
        began = self._now()
        try:
            with StopSignal(reload=self._notify.listened) as stop:
                while not stop.asked:
                    if stop.reload_asked():
                        self._reload()
                        began = self._now()
                    self._timed_rounds(stop)
                    self._tell(self._now() - began)
                    if self._finished(self._now() - began):
                        break
                    self._sleep(stop)
                self._end()
        except OvertakenError as error:
            self._services.say(str(error))
            self._report_lost_root()
            return 1
        finally:
            self._leadership.release()
        return 0

    def _report_lost_root(self) -> None:
        """The lock file also disappears when the whole root is deleted, which may take a moment."""
        if nfs.exists(self._root.supervisor(os.getuid()).lock):
            return
        time.sleep(_DISCOVER_S)
        for name, reconciler in list(self._runs.items()):
            self._services.alerts.leave(name)
            if not nfs.exists(reconciler.run.config):
                self._drop(name)
        deadline = self._now() + TIMEOUT_S
        while self._deleted.pending and self._now() < deadline:
            self._deleted.deliver()
            time.sleep(_PROBE_S)

    def _drop(self, name: str) -> None:
        """Its directory is gone."""
        reconciler = self._runs.pop(name)
        known = reconciler._last_known  # noqa: SLF001
        reconciler.release()
        self._costs.pop(name, None)
        if known is not None:
            self._deleted.add(reconciler.run, *known)

    def _timed_rounds(self, stop: StopSignal) -> None:
        began = self._now()
        self._rounds(stop)
        if self._exporter is not None:
            self._exporter.round(self._now() - began)
        if self._page is not None:
            self._page.publisher.ticked()

    def _seen(self) -> list[RunSeen]:
        return [
            RunSeen(run=name, history=item.history, shown=item.shown)
            for name, item in list(self._runs.items())
        ]

    def _rounds(self, stop: StopSignal) -> None:
        """One pass over all runs that are due."""
        self._leadership.check()
        self._leadership.beat()
        self._discover()
        for name, reconciler in self._runs.items():
            if self._now() >= reconciler.due_at and not stop.asked:
                self._pool.run(name, partial(self._paced_round, name, reconciler))
                self._notify("WATCHDOG=1")  # after each: many runs on a slow file system take long together
        self._deleted.deliver()
        self._tell_of_late()
        silent = any(told for _, told in self._late.values())
        broken = any(reconciler.broken for reconciler in self._runs.values())
        self._ping.beat(healthy=not (silent or broken))

    def _paced_round(self, name: str, reconciler: RunReconciler) -> None:
        """All rounds together take no more than their share of a core: with more to see, they come less often."""
        began = time.thread_time()  # of this round's own thread, also where it was left behind
        reconciler.tick()
        cost_s = time.thread_time() - began
        # The first round does not count: it also replays the journal and compiles the failure catalogue.
        self._costs[name] = 0.8 * self._costs[name] + 0.2 * cost_s if name in self._costs else 0.0
        all_s = sum(tuple(self._costs.values()))  # at once: rounds that were late end beside us
        if reconciler.recovering:  # for some seconds, up to half a core
            reconciler.due_at = max(reconciler.due_at, self._now() + min(_SLOWEST_S, all_s))
        elif all_s / _SHARE > _UNPACED_S:
            reconciler.due_at = max(reconciler.due_at, self._now() + min(_SLOWEST_S, all_s / _SHARE))

    def _tell_of_late(self) -> None:
        """A run whose files do not answer is put off; whoever reads the log learns of it, and of its return."""
        now, late = self._now(), self._pool.late
        for name in set(self._late) - late:
            since, told = self._late.pop(name)
            if told:
                self._services.say(Message("daemon.unblocked", run=name, seconds=now - since))
        for name in late:
            since, told = self._late.setdefault(name, (now - _PATIENCE_S, False))
            if not told and now - since >= _TELL_LATE_S:
                self._late[name] = (since, True)
                self._services.say(Message("daemon.blocked", run=name, seconds=now - since))

    def _tell(self, elapsed_s: float) -> None:
        """How we are; ready once every run had a complete poll (one that cannot have it does not keep us for long)."""
        runs = self._runs.values()
        active = sum(reconciler.active for reconciler in runs)
        broken = sorted(name for name, reconciler in self._runs.items() if reconciler.broken)
        trouble = f"; reconciliation fails for {', '.join(broken[:3])}" if broken else ""
        trouble += f"; no answer from {', '.join(sorted(self._late)[:3])}" if self._late else ""
        becomes = not self._ready and (
            all(run.looked for name, run in self._runs.items() if name not in self._late)
            or elapsed_s > _READY_S
        )
        self._ready = self._ready or becomes
        self._notify(
            *["READY=1"] * becomes, "WATCHDOG=1", f"STATUS={active} of {len(runs)} runs managed{trouble}"
        )

    def _reload(self) -> None:
        """Take up every run afresh: configuration, journal, observer. No job is touched, and the root stays ours."""
        self._notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
        self._services.alerts.wait(TIMEOUT_S + 1)
        for name in [name for name in self._runs if name not in self._pool.late]:
            self._runs.pop(name).release()
        self._discovered_at, self._ready = None, False
        self._services.say(Message("daemon.reloading"))

    def _discover(self) -> None:
        now = self._now()
        if self._discovered_at is not None and now - self._discovered_at < _DISCOVER_S:
            return
        self._discovered_at = now
        found = {run.run_id: run for run in self._listed()}
        for name in [name for name in self._runs if name not in found and not self._pool.is_late(name)]:
            self._drop(name)
        for name, run in found.items():
            if name not in self._runs:
                self._runs[name] = RunReconciler(run, self._services)

    def _listed(self) -> list[RunDir]:
        return runs_under(self._root)

    def _sleep(self, stop: StopSignal) -> None:
        """Until the next pass, which a probe may bring forward."""
        until = self._now() + self._pause()
        while (left_s := until - self._now()) > 0 and not stop.wait(min(left_s, _PROBE_S)):
            if left_s > _PROBE_S / 2:
                self._probe()
                until = min(until, self._now() + self._pause())

    def _probe(self) -> None:
        """One run a call, in turn: more runs do not make more requests."""
        nodes = {name: count for name, run in self._runs.items() if (count := run.training_nodes)}
        if 0 < sum(nodes.values()) < _PROBED_NODES:
            self._probes += 1
            name = list(nodes)[self._probes % len(nodes)]
            self._pool.run(name, self._runs[name].probe)

    def _pause(self) -> float:
        now = self._now()
        due = min((reconciler.due_at for reconciler in self._runs.values()), default=now + _IDLE_S)
        return min(_IDLE_S, max(0.01, due - now))

    def _finished(self, elapsed_s: float) -> bool:
        """A run whose round has not come back is not done: a submission on a busy machine takes longer than a round."""
        runs = self._runs.values()
        if self._options.once:
            done = not self._late and not self._services.alerts.busy and all(run.looked for run in runs)
            return done or elapsed_s > _ONCE_LIMIT_S
        if self._options.until_done:
            return not (self._late or self._deleted.pending) and all(
                run.looked and run.resting for run in runs
            )
        return False

    def _end(self) -> None:
        """Record what is still on its way, let go of every run. No job is touched."""
        self._notify("STOPPING=1")
        last_line = self._results() if self._options.until_done else ""
        self._services.alerts.wait(TIMEOUT_S + 1)
        self._pool.close()
        for name, reconciler in self._runs.items():
            if name not in self._pool.late:  # what hangs ends with this process, and its locks with it
                reconciler.release()
        self._services.watcher.close()
        if self._page is not None:
            self._page.close()
        self._services.say(last_line or Message("daemon.exiting"))

    def _results(self) -> str:
        """How the runs have ended; "" unless all have."""
        states = Counter(run.history.state for run in self._runs.values())
        if not states or not all(state.final for state in states):
            return ""
        counts = [Message("daemon.in_state", n=n, state=label("state", state)) for state, n in states.items()]
        return Message("daemon.all_ended", results=join(counts, "comma"))


def _exporter(root: Root, runs: Callable[[], list[RunSeen]], port: int) -> "Exporter":
    """Serving already. Its library is loaded only by those who want it.

    Raises:
        OSError: the port is taken.
    """
    from ciuic.supervisor.service.exporter import Exporter  # noqa: PLC0415

    exporter = Exporter(runs, package_version(), root)
    try:
        exporter.serve(port)
    except OSError as error:
        raise OSError(f"--metrics-port {port}: {error}") from error
    return exporter


def _page(
    place: "Place", root: Root, runs: Callable[[], list[RunSeen]], say: Callable[[str], None]
) -> "Server":
    """Serving already.

    Raises:
        OSError: the port is taken, or the address is not this machine's.
    """
    from ciuic.supervisor.dashboard.publisher import DashboardPublisher  # noqa: PLC0415
    from ciuic.supervisor.dashboard.server import Server  # noqa: PLC0415

    try:
        page = Server(place, DashboardPublisher(root, runs, say))
    except OSError as error:
        raise OSError(f"--page-host {place.host} --page-port {place.port}: {error}") from error
    say(Message("daemon.page", url=place.url, source=place.source))
    return page


def make_services(
    leadership: AnyLeadership,
    say: Callable[[str], None],
    histories: Callable[[], Iterable[History]] = tuple,
    turn: Turn | None = None,
    clocks: Clocks = Clocks(),
) -> SharedServices:
    """What the supervisions of one process share."""
    alerts = AlertDispatcher(os.environ, say)
    return SharedServices(
        leadership=leadership,
        queues=Queues(clocks.monotonic),
        alerts=alerts,
        say=lambda text: say(alerts.scrub(text)),
        clock=clocks.wall,
        monotonic=clocks.monotonic,
        reacquire_turn=turn.reacquire_turn if turn is not None else lambda: None,
        version=package_version(),
        histories=histories,
    )
