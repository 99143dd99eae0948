"""Builds the requested snapshots in its own thread, so that neither the reconcile loop nor viewers block it.

A round swaps one reference to values that never change; this thread reads them when it gets to it.
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from ciuic.formats.layout import Root
from ciuic.messages import Message
from ciuic.supervisor.dashboard.channel import Channel
from ciuic.supervisor.dashboard.current import header
from ciuic.supervisor.dashboard.node_history import NodeHistory
from ciuic.supervisor.dashboard.snapshots import RunPageData, fleet
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.run_view import build_view, undisplayable
from ciuic.supervisor.view.unmanaged import Refresher

FLEET = ""
_EVERY_S, _LONGEST_S = 1.0, 5.0  # between two pictures
_REST = 4  # times the CPU time of the last picture
_UNWANTED_S = 30.0  # after the last viewer
_BREATH_S = 0.002
TRACK_S = 10.0  # between two columns of the map of nodes over time
_MOST = 64  # runs that are looked at, at once


class DashboardPublisher:
    """Builds and publishes snapshots, only in its own thread. Any thread may call `channel` and `ticked`."""

    def __init__(self, root: Root, runs: Callable[[], Sequence[RunSeen]], say: Callable[[str], None]) -> None:
        self._root = root
        self._runs = runs
        self._refresher = Refresher(root)
        self._say = say
        self._boot = os.urandom(6).hex()
        self._lock = threading.Lock()
        self._channels: dict[str, Channel] = {}
        self._pictures: dict[str, RunPageData] = {}
        self._due_at: dict[str, float] = {}
        self._tracks: dict[str, NodeHistory] = {}
        self._tracked_at = -TRACK_S
        self._ticked_at = 0.0
        self._wake = threading.Event()
        self._ended = False
        self._trouble: dict[str, str] = {}
        self._thread = threading.Thread(target=self._work, name="dashboard", daemon=True)
        self._thread.start()

    def ticked(self) -> None:
        """The supervisor has ended a round."""
        self._ticked_at = time.time()
        self._wake.set()

    def channel(self, run: str) -> Channel | None:
        """What is published of this run, or of all runs; None: there is no such run, or too many are looked at."""
        with self._lock:
            found = self._channels.get(run)
            if found is None:
                # Before its first round, a supervisor that has just started does not know its runs yet.
                unknown = run and self._ticked_at and run not in {seen.run for seen in self._runs()}
                if len(self._channels) > _MOST or unknown:
                    return None
                found = self._channels[run] = Channel(self._boot)
            found.wanted_at = time.monotonic()
        self._wake.set()
        return found

    def close(self) -> None:
        self._ended = True
        self._wake.set()
        self._thread.join(5)
        with self._lock:
            for channel in self._channels.values():
                channel.close()

    def _work(self) -> None:
        while not self._ended:
            self._wake.wait(_EVERY_S)
            self._wake.clear()
            if self._ticked_at:
                self._track(time.monotonic())
                self._build_due(time.monotonic())

    def _track(self, now: float) -> None:
        """Also of runs that nobody looks at: whoever comes wants to know since when."""
        if now - self._tracked_at < TRACK_S:
            return
        self._tracked_at = now
        runs = {seen.run: seen.shown for seen in self._runs() if not seen.history.state.final}
        self._tracks = {name: self._tracks.get(name, NodeHistory()) for name in runs}
        for name, shown in runs.items():
            if shown is not None:
                with suppress(Exception):  # the rank map fails likewise, and the run's page reports it
                    self._tracks[name].add(shown)
                _breathe()

    def _build_due(self, now: float) -> None:
        with self._lock:
            channels = dict(self._channels)
        due = {
            name: channel
            for name, channel in channels.items()
            if now >= self._due_at.get(name, 0.0) or not channel.of
        }
        if not due:
            return
        runs = {seen.run: seen for seen in self._refresher.refreshed(self._runs(), frozenset(due))}
        for name, channel in due.items():
            if channel.viewers == 0 and now - channel.wanted_at > _UNWANTED_S:
                self._forget(name)
            else:
                self._build(name, channel, runs)

    def _build(self, name: str, channel: Channel, runs: dict[str, RunSeen]) -> None:
        """One picture. Whatever is wrong with a run's files is told once, and costs the others nothing."""
        ticked_at, began, unfinished = self._ticked_at, time.thread_time(), False
        try:
            if name == FLEET:
                channel.show(fleet(runs.values()), ticked_at, time.time())
            else:
                unfinished = self._build_run(name, channel, runs.get(name), ticked_at)
            self._trouble.pop(name, None)
        except Exception as error:  # a thread's edge: the page must not end with one file
            what = f"{type(error).__name__}: {error}"
            if self._trouble.get(name) != what:
                self._trouble[name] = what
                self._say(Message("daemon.page_failed", name=name or "/", error=what))
            if name != FLEET:
                channel.show({"head": header(build_view(undisplayable(name, error)))}, ticked_at, time.time())
        rest_s = min(_LONGEST_S, max(_EVERY_S, _REST * (time.thread_time() - began)))
        self._due_at[name] = time.monotonic() + (0.0 if unfinished else rest_s)

    def _build_run(self, name: str, channel: Channel, seen: RunSeen | None, ticked_at: float) -> bool:
        """Whether more of the metrics is to be read at once."""
        if seen is None:  # removed
            self._forget(name)
            return False
        picture = self._pictures.setdefault(name, RunPageData(self._root.run(name), _breathe))
        looked_at = seen.seen_at if seen.shown and not seen.state.final else None
        painted = picture.build(seen)
        if name in self._tracks:
            painted["track"] = self._tracks[name].picture()
        channel.show(painted, looked_at or ticked_at, time.time())
        if picture.unfinished:
            self._wake.set()
        return picture.unfinished

    def _forget(self, name: str) -> None:
        with self._lock:
            channel = self._channels.pop(name, None)
        self._pictures.pop(name, None)
        self._due_at.pop(name, None)
        self._trouble.pop(name, None)
        if channel is not None:
            channel.close()


def _breathe() -> None:
    """Let the supervisor's own thread have the interpreter."""
    time.sleep(_BREATH_S)
