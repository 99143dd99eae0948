"""What a worker's process does while its counter stands still: CPU time and bytes, from /proc."""

from dataclasses import dataclass

from ciuic.agent.workers.work_signs import WorkSigns
from ciuic.system.process_tree import io_of, read_process

_SOME_BYTES = 64 * 1024  # between two polls; less is chatter
_TELLING_S = 0.5  # a shorter time says nothing about CPU use: the kernel counts in hundredths


@dataclass(frozen=True, kw_only=True)
class Activity:
    """`os_state`: the kernel's letter. `busy`: cores in use since the counter moved; `quiet_s`: since bytes moved.

    `inactive_s`: since it or a descendant showed any sign of work. `stopped_s`: how long it has been stopped.
    None: it was not measured, or not for long enough.
    """

    os_state: str = ""
    busy: float | None = None
    quiet_s: float | None = None
    inactive_s: float | None = None
    stopped_s: float | None = None


@dataclass(kw_only=True)
class ActivityMeter:
    """Measures one process's CPU use and I/O at each heartbeat, since its progress counter last changed."""

    _counter: int = -1
    _since: float = 0.0
    _cpu_s: float = 0.0
    _bytes: int | None = None
    _moved_at: float = 0.0
    _signs: WorkSigns | None = None
    _stopped: tuple[float, float] | None = None  # since when, and its CPU seconds then
    descendants: bool = True  # whether to measure `inactive_s`

    def poll(self, pid: int, counter: int, now: float) -> Activity:
        """What it does now. `now`: the agent's monotonic clock."""
        if (process := read_process(pid)) is None:
            return Activity()
        state, cpu_s = process.state, process.cpu_s
        moved = sum(io) if (io := io_of(pid)) else None
        if counter != self._counter:
            self._counter, self._since, self._cpu_s, self._moved_at = counter, now, cpu_s, now
            self._signs = WorkSigns(now) if self.descendants else None
        elif moved is not None and self._bytes is not None and moved - self._bytes >= _SOME_BYTES:
            self._moved_at = now
        self._bytes = moved
        watched = now - self._since
        return Activity(
            os_state=state,
            busy=round((cpu_s - self._cpu_s) / watched, 2) if watched >= _TELLING_S else None,
            quiet_s=None if moved is None else round(now - self._moved_at, 3),
            inactive_s=self._signs.inactive_s(pid, now) if self._signs else None,
            stopped_s=self._stopped_s(state, cpu_s, now),
        )

    def discount_dump(self) -> None:
        """An idle process writes its stacks and flight recorder on our request, which is no sign of work."""
        if self._signs and self._signs.discount_dump():
            self._bytes = None

    def _stopped_s(self, state: str, cpu_s: float, now: float) -> float | None:
        """A profiler stops a process again and again, and it runs in between."""
        if state not in {"T", "t"}:
            self._stopped = None
            return None
        if self._stopped is None or self._stopped[1] != cpu_s:
            self._stopped = (now, cpu_s)
        return round(now - self._stopped[0], 3)
