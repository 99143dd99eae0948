"""Limits the rate at which a node's log grows. Beyond the limit only the newest lines of each rank are kept."""

from collections import deque
from dataclasses import dataclass, field

DEFAULT_MB_PER_HOUR = 256.0
_BURST_S = 900.0  # the allowance of this long can be spent at once
_SMALLEST_BURST = 1_000_000
_LINE_COST = 128  # the least that a line counts: short ones cost the agent as much time as long ones
_TAIL_BYTES = 64 * 1024
_TAILS = 16  # further ranks share them
_SAMPLE_S = 30.0  # during a flood, the newest lines are written this often
_CALM_S = 5.0  # a flood is over after this long within the rate
_KEPT_OF_CHUNK = 16 * 1024


@dataclass
class _Tail:
    lines: deque[tuple[int, str]] = field(default_factory=deque)
    size: int = 0


class OutputLimit:
    """A token bucket. Times are monotonic seconds; `mb_per_hour` 0 is no limit.

    `free_bytes`: of the disk; a burst never takes more than a tenth of it.
    """

    def __init__(self, mb_per_hour: float, now: float, free_bytes: float = float("inf")) -> None:
        self._rate = mb_per_hour * 1e6 / 3600
        self._burst = min(self._rate * _BURST_S, max(_SMALLEST_BURST, free_bytes / 10))
        self._allowance, self._refilled_at = self._burst, now
        self._tails: dict[int, _Tail] = {}
        self._count = self._gap = self._window_cost = 0
        self._window_at = self._sampled_at = now
        self.flooding = False
        self.exceeded = False  # whether a flood has cost output
        self.omitted = 0  # bytes, up to the last sample

    def admit(self, rank: int, line: str, now: float) -> bool:
        """Whether to write the line now. Otherwise `sample` returns it, unless newer ones displace it."""
        if self._charge(max(_LINE_COST, len(line)), now):
            return True
        tail = self._tails.setdefault(rank % _TAILS, _Tail())
        self._count += 1
        tail.lines.append((self._count, line))
        tail.size += len(line)
        while tail.size > _TAIL_BYTES and len(tail.lines) > 1:
            size = len(tail.lines.popleft()[1])
            tail.size -= size
            self._gap += size
        return False

    def skip(self, size: int, now: float) -> None:
        """Output that was not even split into lines."""
        self._charge(size, now)
        self._gap += size

    def due(self, now: float) -> bool:
        """Whether to take a `sample`. This also ends a flood that has calmed down."""
        if self.flooding and (elapsed := now - self._window_at) >= _CALM_S:
            self.flooding = self._window_cost > self._rate * elapsed
            self._window_at, self._window_cost = now, 0
        first = self._gap > _TAIL_BYTES and not self.exceeded
        return not self.flooding or first or now - self._sampled_at >= _SAMPLE_S

    def sample(self, now: float) -> tuple[int, list[str]]:
        """How many bytes were left out since the last sample, and the lines that were kept, in their order."""
        kept = sorted(item for tail in self._tails.values() for item in tail.lines)
        gap, self._gap, self._tails, self._sampled_at = self._gap, 0, {}, now
        self.omitted += gap
        self.exceeded = self.exceeded or (gap > 0 and self._allowance < _LINE_COST)
        return gap, [line for _, line in kept]

    def _charge(self, cost: int, now: float) -> bool:
        if self.flooding:
            self._window_cost += cost
            return False
        if not self._rate:
            return True
        self._allowance = min(self._burst, self._allowance + self._rate * (now - self._refilled_at))
        self._refilled_at = now
        self.flooding = cost > self._allowance
        self._allowance = max(0.0, self._allowance - cost)
        if self.flooding:
            self._window_at, self._window_cost = now, 0
        return not self.flooding


def abridged(data: bytes) -> bytes:
    """Of a chunk of a flood: its first line, which completes the previous chunk, its first traceback and its end.

    Splitting all of it into lines would slow the program down and delay the heartbeat.
    """
    end = data.find(b"\n", -_KEPT_OF_CHUNK) + 1
    first = data.find(b"\n") + 1
    if end <= first:
        return data
    traceback = data.find(b"Traceback (most recent call last)", first, end)
    if traceback < 0:
        return data[:first] + data[end:]
    start, stop = data.rfind(b"\n", 0, traceback) + 1, data.find(b"\n", traceback + _KEPT_OF_CHUNK) + 1
    return data[:first] + data[start : min(stop or end, end)] + data[end:]
