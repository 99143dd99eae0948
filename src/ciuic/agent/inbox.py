"""Reads control.json, the start file, the summary of the peers, and the supervisor's heartbeat."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass

from ciuic.agent.peers import PATIENCE_S, PeerView
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, Go, read_control, read_go
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.run_id import supervisor_root
from ciuic.messages import Message
from ciuic.system import files, nfs

LOCAL_S = 0.1
CLUSTER_S = 1.0  # thousands of agents ask the same file server
_SHORTEST_S = 0.02
_READS_PER_S = 2000  # of all agents of a job that await a command
_SHARE = 0.1  # of the time for which something has been awaited
_REOPEN_S = 10.0  # a directory's time of change may be too coarse to show that control.json was replaced
_SUPERVISOR_S = 2.0


@dataclass(kw_only=True)
class _PollSchedule:
    """When to read a file again: often while a change is awaited, then less and less."""

    shortest_s: float
    longest_s: float
    read_at: float = float("-inf")
    awaited_at: float | None = None

    def wait_s(self, now: float) -> float:
        interval = self.longest_s
        if self.awaited_at is not None:
            interval = min(interval, max(self.shortest_s, _SHARE * (self.read_at - self.awaited_at)))
        return self.read_at + interval - now


class Inbox:
    """Polls the files through which the supervisor and other agents reach this one.

    `control` never goes back to an earlier generation. A file that cannot be read keeps its last value.
    """

    def __init__(
        self,
        run: RunDir,
        attempt: int,
        *,
        local: bool,
        tell: Callable[[str], None],
        agents: int = 1,
        supervisor_s: float = _SUPERVISOR_S,
    ) -> None:
        """`supervisor_s`: how often to check that the supervisor is alive."""
        self.control: Control | None = None
        self.go: Go | None = None
        self._view = PeerView(run.attempt(attempt), attempt, agents)
        self.peers: dict[str, Heartbeat] = self._view.beats
        self.supervisor_moved_at = 0.0
        self._run, self._attempt, self._notify = run, attempt, tell
        shortest_s, longest_s = max(_SHORTEST_S, agents / _READS_PER_S), LOCAL_S if local else CLUSTER_S
        self._commands = _PollSchedule(shortest_s=shortest_s, longest_s=longest_s)
        self._summary = _PollSchedule(shortest_s=max(LOCAL_S, shortest_s), longest_s=longest_s)
        self._awaited = 0
        self._stamp: tuple[int, int] | None = None
        self._supervisor_beat = supervisor_root(run).supervisor(os.getuid()).beat
        self._supervisor_s = supervisor_s
        self._counter: bytes | None = None
        self._opened_at = self._supervisor_at = float("-inf")
        self._problem = ""

    def expect(self, generation: int, now: float) -> None:
        """Await a command about this generation (0: none): poll often at first, then less and less."""
        if generation != self._awaited:
            self._awaited, self._commands.awaited_at = generation, now if generation else None

    def wait_s(self, now: float) -> float:
        """Seconds until the commands are to be read again."""
        return self._commands.wait_s(now)

    def refresh(self, now: float, *, peers_matter: bool) -> None:
        """Read what is due."""
        if self.wait_s(now) <= 0:
            self._commands.read_at = now
            self._try(lambda: self._read_commands(now))
        if not (peers_matter or self._view.unpublished):
            self._summary.awaited_at = None
        elif self._summary.awaited_at is None:
            self._summary.awaited_at = now
        if self._summary.wait_s(now) <= 0:
            self._read_peers(now, urgent=peers_matter)
        if now - self._supervisor_at >= self._supervisor_s:
            self._supervisor_at = now
            self._try(lambda: self._read_supervisor(now))

    def announce(self, beat: Heartbeat, now: float, *, last: bool = False) -> None:
        """Publish this heartbeat in the peers' summary. For the `last` one, wait until it is there."""
        if self._view.announce(beat):
            self._summary.awaited_at = now
            self._read_peers(now, urgent=False)
        while last and self._view.unpublished and not self._problem and time.monotonic() < now + PATIENCE_S:
            time.sleep(self._summary.shortest_s)
            self._read_peers(time.monotonic(), urgent=False)

    def _read_commands(self, now: float) -> None:
        stamp = self._control_stamp()
        if stamp != self._stamp or now - self._opened_at >= (LOCAL_S if self._awaited else _REOPEN_S):
            found = read_control(self._run)
            self._stamp, self._opened_at = stamp, now
            # A stale answer of the file system must not take a command back.
            if found is not None and (self.control is None or found.at >= self.control.at):
                self.control = found
        if self.go is None and (self.control is None or self.control.at <= (self._attempt, 1)):
            self.go = read_go(self._run, self._attempt, 1)

    def _control_stamp(self) -> tuple[int, int] | None:
        """For one request, where opening the file takes two or three."""
        nfs.refresh(self._run.path)
        try:
            status = self._run.control.stat()
        except OSError:
            return None
        return status.st_ino, status.st_ctime_ns

    def _read_peers(self, now: float, *, urgent: bool) -> None:
        self._summary.read_at = now
        self._try(lambda: self._view.poll(now, urgent=urgent))

    def _read_supervisor(self, now: float) -> None:
        counter = files.read_bytes(self._supervisor_beat)
        if counter is not None and counter != self._counter:
            self.supervisor_moved_at = now
            self._counter = counter

    def _try(self, read: Callable[[], None]) -> None:
        try:
            read()
        except (OSError, ValueError) as error:
            problem = getattr(error, "strerror", None) or str(error)  # without the name of a temporary file
            if problem != self._problem:
                self._problem = problem
                self._notify(Message("agent.unreadable", error=error))
