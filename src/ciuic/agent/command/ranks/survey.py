"""A periodic view of the job's processes on this node, and what it adds to the heartbeat."""

from collections.abc import Callable, Collection
from dataclasses import replace

from ciuic.agent.command.ranks.discovery import Program, program_of
from ciuic.agent.containment import contained
from ciuic.agent.workers.activity import ActivityMeter
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.system.process_tree import Process, Table, current, descendants, read_process

_STOPPED = frozenset("Tt")
_BUSY_CORES = 0.5


class Survey:
    """A cached process table, a second or two old: reading /proc takes tens of milliseconds on a large node."""

    def __init__(self, read: Callable[[], Table]) -> None:
        self.table: Table = {}
        self._read = read
        self._read_at = float("-inf")
        self._programs: dict[int, Program] | None = None
        self._stopped_at: dict[tuple[int, int], float] = {}
        self._efforts: dict[int, ActivityMeter] = {}
        self._busy_at: dict[int, float] = {}

    def refresh(self, now: float, every_s: float) -> None:
        """Read the table if it is older than this."""
        if now - self._read_at >= every_s:
            before, least_s = self.table, _BUSY_CORES * max(1.0, now - self._read_at)
            self.table, self._read_at, self._programs = self._read(), now, None
            self._busy_at = {pid: at for pid, at in self._busy_at.items() if pid in before} | {
                pid: now
                for pid, process in self.table.items()
                if process.cpu_s - (before[pid].cpu_s if pid in before else 0.0) >= least_s
            }
        stopped = [
            (process.pid, process.started)
            for process in self.table.values()
            if process.state in _STOPPED and (found := current(process)) and found.state in _STOPPED
        ]
        self._stopped_at = {key: self._stopped_at.get(key, now) for key in stopped}

    @property
    def programs(self) -> dict[int, Program]:
        if self._programs is None:
            self._programs = {pid: program_of(process) for pid, process in self.table.items()}
        return self._programs

    def family(self, pid: int) -> list[Process]:
        """The process and its descendants."""
        own = self.table.get(pid) or read_process(pid)
        return [own, *descendants(self.table, [pid])] if own else []

    def others_idle_s(self, ranks: Collection[int], now: float) -> float | None:
        """Seconds since another process has computed, such as a server that the ranks wait for."""
        busy = (at for pid, at in self._busy_at.items() if pid not in ranks)
        return min((round(now - at, 1) for at in busy), default=None)

    def reset_after_suspension(self) -> None:
        """The agent has not run for a while, and the job may have been suspended with it."""
        self._stopped_at.clear()

    def stopped(self, pid: int, now: float, held: Collection[int]) -> tuple[Process, float] | None:
        """The process of this family that has been stopped longest, and for how long; `held` ones do not count."""
        found = [
            (process, now - self._stopped_at[process.pid, process.started])
            for process in (self.family(pid) if self._stopped_at else ())
            if (process.pid, process.started) in self._stopped_at and process.pid not in held
        ]
        return max(found, key=lambda item: item[1], default=None)

    def complete(
        self, beat: WorkerHeartbeat, root: int, now: float, held: Collection[int]
    ) -> WorkerHeartbeat:
        """Add what the descendants of `root` show: one that is stopped, and for a stand-in the busiest one's work."""
        if beat.exit_code is not None or not root:
            return beat
        if beat.stand_in:
            self._efforts = {pid: item for pid, item in self._efforts.items() if pid in self.table}
            doings = []
            for process in self.family(root):
                with contained("activity"):
                    effort = self._efforts.setdefault(process.pid, ActivityMeter(descendants=False))
                    doings.append(effort.poll(process.pid, beat.step, now))
            busy = [item.busy for item in doings if item.busy is not None]
            quiet = [item.quiet_s for item in doings if item.quiet_s is not None]
            beat = replace(beat, busy=max(busy, default=None), quiet_s=min(quiet, default=None))
        found = self.stopped(root, now, held)
        if found is None:
            return replace(beat, os_state="S") if beat.pid in held else beat
        process, seconds = found
        parent = self.programs.get(process.parent) if beat.stand_in and process.pid != beat.pid else None
        if parent and not (parent.launcher or beat.step or self.programs.get(process.pid, parent).launcher):
            return beat  # it may suspend its child on purpose
        other = "" if process.pid == beat.pid else f"{process.name} (pid {process.pid})"
        return replace(beat, os_state=process.state, stopped_s=round(seconds, 3), stopped_process=other)
