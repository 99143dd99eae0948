"""Copies a command's standard output from the files of `ciuic.formats.spool` to that of a redirected `--follow`."""

import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from ciuic.formats import spool
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.system import files, nfs
from ciuic.system.errors import plainly

_AT_ONCE = 1 << 20
_WRITERS_S = 10.0  # for an agent to write or to leave, once the run has ended
_POLL_S = 0.02


class Delivery:
    """Copies spooled output, every byte once, also over several followers in turn.

    `complete`: no byte was lost or refused. `write` raises OSError if the output does not take the bytes.
    """

    def __init__(self, run: RunDir, write: Callable[[bytes], None], say: Callable[[str], None]) -> None:
        self._run, self._write, self._say = run, write, say
        self.complete = True
        self._node_rank: int | None = None
        self._lock: files.FileLock | None = None
        self._positions: dict[Path, int] = {}
        self._oldest = 1  # earlier attempts have nothing left
        self._refused, self._copied_at = False, 0.0

    def claim(self, node_rank: int | None) -> bool:
        """False if the output is another follower's, or another user's. `node_rank`: the only node to deliver."""
        self._lock, self._node_rank = files.FileLock(spool.follower_lock(self._run, node_rank)), node_rank
        try:
            return self._lock.acquire()
        except OSError as error:  # or the file system has no locks
            return not isinstance(error, PermissionError)

    def poll(self, newest: int, *, closed: bool = False) -> None:
        """`newest`: the run's newest attempt. `closed`: pass on to its program that the pipe's reader has left."""
        for attempt in range(self._oldest, newest + 1):
            for stream, offsets in self._streams(attempt):
                if closed:
                    _record(spool.closed(stream), 0)
                self._copy(stream, offsets, last=attempt < newest - 1)
        self._oldest = max(self._oldest, newest - 1)

    def finish(self, newest: int) -> None:
        """The run has ended. What processes that outlive it write is copied by a process that outlives this one."""
        self._copied_at = time.monotonic()
        while any("+" not in name for name in self._rest(newest)):
            if time.monotonic() - self._copied_at > _WRITERS_S:
                break
            time.sleep(_POLL_S)
        if (late := [name for name in self._rest(newest) if "+" in name]) and not os.fork():
            try:
                os.setsid()
                used = {2 if name.endswith(spool.LATE_ERRORS) else 1 for name in late}
                for descriptor in {0, 1, 2} - used:
                    os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
                os.closerange(3, os.sysconf("SC_OPEN_MAX"))
                for number in (signal.SIGINT, signal.SIGTERM):
                    signal.signal(number, signal.SIG_DFL)
                while self._rest(newest):
                    time.sleep(10 * _POLL_S)
            finally:
                os._exit(0)

    def check_not_empty(self, *, repeated: bool) -> None:
        """After `finish`. A repeated command's `>` empties the file, and a completed run does not write it again."""
        separate = spool.own_redirection() is spool.Redirection.SEPARATE  # else it has our own lines too
        size, marker = spool.own_file_size() if separate else None, spool.used_marker(self._run)
        if size or any(self._positions.values()):
            with contextlib.suppress(OSError):
                nfs.touch(marker)
        if repeated and size == 0 and nfs.exists(marker):
            self._say(Message("output.delivered_before", run=self._run.run_id))
            self.complete = False

    def _rest(self, newest: int) -> list[str]:
        """Copy what is there; the names of the streams that are still being written."""
        self.poll(newest - 1)
        written = []
        for attempt in range(self._oldest, newest + 1):
            for stream, offsets in self._streams(attempt):
                held = False
                with contextlib.suppress(OSError):
                    held = files.lock_is_held(spool.segment(stream, offsets[-1]))
                # The writer may have gone on to another segment since the listing.
                held = held or spool.segments(stream.parent).get(stream) != offsets
                self._copy(stream, offsets, last=not held)
                written += [stream.name] * (held and attempt == newest and not self._refused)
        return written

    def _streams(self, attempt: int) -> Iterator[tuple[Path, list[int]]]:
        folder = spool.stream_of(self._run.attempt(attempt).log("any")).parent
        nfs.revalidate(folder)
        for stream, offsets in spool.segments(folder).items():
            if self._node_rank is None or re.match(rf"{self._node_rank}\b", stream.name):
                yield stream, offsets

    def _copy(self, stream: Path, offsets: list[int], *, last: bool) -> None:
        """`last`: nothing more will be written."""
        if stream not in self._positions:
            self._positions[stream] = int(files.read_bytes(spool.delivered(stream)) or offsets[0])
        for offset in offsets:
            if self._refused:
                return
            if (lost := offset - self._positions[stream]) > 0:
                self._say(Message("output.lost", size=lost))
                self._positions[stream], self.complete = offset, False
            path = spool.segment(stream, offset)
            with (
                contextlib.suppress(FileNotFoundError),
                open(nfs.open_shared(path, os.O_RDONLY), "rb") as file,
            ):
                file.seek(self._positions[stream] - offset)
                while (data := file.read(_AT_ONCE)) and self._passed_on(stream, data):
                    self._positions[stream] += len(data)
                    _record(spool.delivered(stream), self._positions[stream])
            if (last or offset != offsets[-1]) and not self._refused:
                path.unlink(missing_ok=True)

    def _passed_on(self, stream: Path, data: bytes) -> bool:
        try:
            if stream.name.endswith(spool.LATE_ERRORS):
                os.write(2, data)
            else:
                self._write(data)
            self._copied_at = time.monotonic()
        except OSError as error:
            self._say(Message("output.refused", why=plainly(error), run=self._run.run_id))
            self._refused, self.complete = True, False
        return not self._refused


def _record(path: Path, position: int) -> None:
    with contextlib.suppress(OSError), open(nfs.open_shared(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
        file.write(b"%d" % position)
