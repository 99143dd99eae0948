"""Writes one node's stream in the format of `ciuic.formats.spool`."""

import contextlib
import errno
import fcntl
import os
import shutil
import time
from pathlib import Path

from ciuic.formats import spool
from ciuic.system import files, nfs

_SEGMENT = 8 << 20
_IN_MEMORY = 64 << 20
_LONGEST_HELD = 1 << 20
_SYNC_S = 2.0
_CLOSING_S = 30.0


class Spool:
    """Writes one node's stream for `--follow`, in order. What the disk does not take waits in memory.

    When that is full the program waits, or without a follower the bytes are lost. `follower`: that one's lock.
    `shared`: it may be on another host. `several`: the output has other writers, so a line waits for its end.
    """

    def __init__(self, stream: Path, follower: Path, *, shared: bool, several: bool) -> None:
        nfs.make_directory(stream.parent, parents=True)
        self._stream, self._follower, self._shared, self._several = stream, follower, shared, several
        self._descriptor = _locked(spool.segment(stream, 0))
        self._start = self._end = self._synced = 0  # offsets: of the open segment, and of what waits
        self._gap = False  # bytes were dropped after the open segment
        self._waiting = bytearray()
        self._unfinished: dict[int, bytes] = {}  # by rank
        self._synced_at, self.refused = float("-inf"), False
        nfs.touch(spool.delivered(stream))

    @property
    def full(self) -> bool:
        return len(self._waiting) > _IN_MEMORY

    def feed(self, rank: int, data: bytes) -> None:
        if self._several:
            data = self._unfinished.pop(rank, b"") + data
            end = max(data.rfind(b"\n"), data.rfind(b"\r")) + 1
            if len(data) - end < _LONGEST_HELD:
                data, self._unfinished[rank] = data[:end], data[end:]
        self._waiting += data
        self._write()

    def finish(self, rank: int) -> None:
        """Make all output of this rank visible, before its exit is reported."""
        self._waiting += self._unfinished.pop(rank, b"")
        self._synced_at = float("-inf")
        self.flush()

    def flush(self) -> None:
        self._write()
        self.refused = os.access(spool.closed(self._stream), os.F_OK)
        if self.full and not self._followed():
            self._drop()
        if time.monotonic() - self._synced_at >= _SYNC_S:
            with contextlib.suppress(OSError):
                self._sync()

    def close(self) -> None:
        for rank in list(self._unfinished):
            self.finish(rank)
        end, since = self._end, time.monotonic()
        while self._waiting and time.monotonic() - since < _CLOSING_S and self._followed():
            time.sleep(0.1)
            self._write()
            end, since = self._end, since if end == self._end else time.monotonic()
        with contextlib.suppress(OSError):
            if self._waiting or self._gap:
                self._drop()
                self._next_segment()
            self._sync()
        os.close(self._descriptor)

    def later_output(self, name: str) -> int:
        """The descriptor of a further stream, for what processes write after this agent has left."""
        return _locked(spool.segment(self._stream.with_name(f"{self._stream.name}+{name}"), 0))

    def _write(self) -> None:
        try:
            while self._waiting:
                if self._gap or self._end - self._start >= _SEGMENT:
                    self._require_room()
                    self._next_segment()
                written = os.write(self._descriptor, self._waiting[:_SEGMENT])
                del self._waiting[:written]
                self._end += written
        except OSError:
            with contextlib.suppress(OSError):
                if self._end > self._start and not self._gap and not self._is_ahead():
                    self._next_segment()  # lets the follower remove the last one

    def _is_ahead(self) -> bool:
        """Whether the undelivered output takes more room than it leaves for checkpoints."""
        oldest = spool.segments(self._stream.parent).get(self._stream, [self._start])[0]
        return oldest < self._start and self._end - oldest > shutil.disk_usage(self._stream.parent).free

    def _require_room(self) -> None:
        if self._is_ahead():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _next_segment(self) -> None:
        self._sync()
        fresh = _locked(spool.segment(self._stream, self._end))
        os.close(self._descriptor)
        self._descriptor, self._start, self._gap = fresh, self._end, False

    def _sync(self) -> None:
        if self._shared and self._synced != self._end:
            self._synced_at = time.monotonic()
            os.fdatasync(self._descriptor)
            self._synced = self._end

    def _drop(self) -> None:
        self._end, self._gap = self._end + len(self._waiting), True
        self._waiting.clear()

    def _followed(self) -> bool:
        with contextlib.suppress(OSError):
            return files.lock_is_held(self._follower)
        return True


def _locked(path: Path) -> int:
    descriptor = nfs.open_shared(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    with contextlib.suppress(OSError):  # a file system without locks
        fcntl.flock(descriptor, fcntl.LOCK_EX)
    return descriptor
