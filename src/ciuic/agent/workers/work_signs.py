"""Whether a worker that reports no progress still works: CPU time, I/O and waits for storage, with its descendants.

Compilers and data loaders work in child processes, and a wait for storage uses no CPU at all.
"""

import contextlib
import os
import re
from dataclasses import dataclass, replace

from ciuic.system.process_tree import io_of, read_process, read_text, thread_state

_FIRST_S = 2.0  # reading every thread's state is too dear for the gaps of normal training
_LEAST_S, _MOST_S = 1.0, 5.0  # between two samples; it grows with the standstill
_MOST_PROCESSES = 64
# Rates above those of an idle process that polls and logs.
_CORES, _READ_PER_S, _WRITTEN_PER_S = 0.05, 64, 4096
# Kernel functions in which FUSE, NFS, Lustre and GPFS wait interruptibly, which is not state D.
_STORAGE_WAIT = re.compile(r"request_wait_answer|fuse_(?!dev)|rpc_wait|nfs|ptlrpc|osc_|cl_sync_io|cxiWait")


@dataclass(frozen=True, kw_only=True)
class _Sample:
    """Totals of a process tree. The kernel adds those of a child that has ended to its parent's."""

    at: float
    cpu_s: float
    read: int
    written: int
    blocked: bool


class WorkSigns:
    """Samples one worker's activity during one stall, which began at `since` on the agent's monotonic clock."""

    def __init__(self, since: float) -> None:
        self._since = self._active_at = since
        self._last: _Sample | None = None
        self._compared = self._dumped = False

    def discount_dump(self) -> bool:
        """Take the I/O up to the next sample for a stack dump's. False, and no effect, unless it has only been idle."""
        self._dumped = self._compared and self._active_at == self._since
        return self._dumped

    def inactive_s(self, pid: int, now: float) -> float | None:
        """Seconds from the last sign of work to the newest sample; None before there are two samples."""
        still, last = now - self._since, self._last
        if still >= _FIRST_S and (last is None or now - last.at >= min(_MOST_S, max(_LEAST_S, still / 10))):
            self._last, self._compared = _sample(pid, now), last is not None
            if last is not None and self._dumped:
                last, self._dumped = replace(last, read=self._last.read, written=self._last.written), False
            if self._last.blocked or (last is not None and _worked(last, self._last)):
                self._active_at = now
        return round(self._last.at - self._active_at, 1) if self._last and self._compared else None


def _worked(before: _Sample, after: _Sample) -> bool:
    seconds = after.at - before.at
    return (
        after.cpu_s - before.cpu_s >= _CORES * seconds
        or after.read - before.read >= _READ_PER_S * seconds
        or after.written - before.written >= _WRITTEN_PER_S * seconds
    )


def _sample(pid: int, now: float) -> _Sample:
    cpu_s, read, written, blocked = 0.0, 0, 0, False
    pids = [pid]  # the nearest descendants first
    for each in pids:
        if found := read_process(each):
            cpu_s += found.cpu_s + found.reaped_cpu_s
        reads, writes = io_of(each) or (0, 0)
        read, written = read + reads, written + writes
        with contextlib.suppress(OSError):
            for thread in os.listdir(f"/proc/{each}/task"):  # noqa: PTH208 - only the names are needed
                children = read_text(each, f"task/{thread}/children").split()
                pids.extend(map(int, children[: _MOST_PROCESSES - len(pids)]))
                blocked = blocked or _waits_for_storage(each, int(thread))
    return _Sample(at=now, cpu_s=cpu_s, read=read, written=written, blocked=blocked)


def _waits_for_storage(pid: int, thread: int) -> bool:
    return thread_state(thread) in {"D", "I"} or bool(
        _STORAGE_WAIT.match(read_text(pid, f"task/{thread}/wchan"))
    )
