"""Memory files, their checksums and their transfer. They are never mapped here, or they would count twice in RSS."""

import ctypes
import errno
import fcntl
import mmap
import os
import select
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import xxhash

Moved = Callable[[int], None]

BLOCK = 8 << 20  # has a checksum of its own, so that threads can share a file
_PIECE = 256 << 10  # stays in the CPU's cache between the read and the hash
_ALLOCATION = 32 << 20
_MFD_CLOEXEC = 1
_PUNCH_HOLE = 3  # with FALLOC_FL_KEEP_SIZE, so that no mapping gets SIGBUS
_SYS_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279, "ppc64le": 360}

_libc = ctypes.CDLL(None, use_errno=True)
_hashers = ThreadPoolExecutor(min(16, len(os.sched_getaffinity(0))), "checksum")
_local = threading.local()
_opening = threading.Lock()


class Buffer:
    """A memory file. It is closed with the last reference, so a thread that reads it need not hold a lock."""

    descriptor = -1
    _discarded = False

    def __init__(self, name: str) -> None:
        label = f"ciuic-snapshot:{name}".encode()
        if hasattr(_libc, "memfd_create"):
            self.descriptor = _libc.memfd_create(label, _MFD_CLOEXEC)
        else:  # glibc before 2.27
            self.descriptor = _libc.syscall(_SYS_MEMFD_CREATE[os.uname().machine], label, _MFD_CLOEXEC)
        if self.descriptor < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        created = self.descriptor  # leases do not count this one as open
        self.descriptor = os.open(f"/proc/self/fd/{created}", os.O_RDWR)
        os.close(created)

    def __del__(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)

    @property
    def size(self) -> int:
        return os.fstat(self.descriptor).st_size

    def for_reader(self) -> "Buffer":
        """The same file, opened again: `_has_readers` cannot see those who share this descriptor."""
        reader = Buffer.__new__(Buffer)
        with _opening:
            self._check_kept()
            reader.descriptor = os.open(f"/proc/self/fd/{self.descriptor}", os.O_RDONLY)
        return reader

    def discard(self) -> None:
        """Free the pages now, unless a rank is loading them. Ranks and their forks may still have them mapped."""
        with _opening:
            self._discarded = True
        os.fchmod(self.descriptor, 0o400)  # a rank that is touching the pages stops
        if not self._has_readers():
            _libc.fallocate(self.descriptor, _PUNCH_HOLE, ctypes.c_long(0), ctypes.c_long(self.size))

    def _check_kept(self) -> None:
        if self._discarded:
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    def _has_readers(self) -> bool:
        """The kernel grants a write lease only if nobody else has the file open or mapped. True without leases."""
        try:
            # An open during the lease would send SIGIO, which is fatal.
            fcntl.fcntl(self.descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(self.descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(self.descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except OSError:
            return True
        return False

    def allocate(self, size: int, moved: Moved) -> None:
        """Grow to at least this size. The pages are taken now, so that a later write cannot fail with SIGBUS."""
        for start in range(self.size, size, _ALLOCATION):
            count = min(_ALLOCATION, size - start)
            self._check_kept()
            os.posix_fallocate(self.descriptor, start, count)
            moved(count)

    def checksums(self, moved: Moved) -> str:
        """The joined xxh3 checksums of the blocks."""

        def of_block(start: int) -> str:
            state = xxhash.xxh3_64()
            for piece in self.pieces(start, start + BLOCK):
                state.update(piece)
            moved(min(BLOCK, size - start))
            return state.hexdigest()

        size = self.size
        starts = range(0, size, BLOCK)
        return "".join(_hashers.map(of_block, starts) if len(starts) > 1 else map(of_block, starts))

    def pieces(self, start: int, end: int) -> Iterator[memoryview]:
        """The content in this range; each piece is valid until the next."""
        scratch = _scratch()
        while start < end and (count := os.preadv(self.descriptor, [scratch[: end - start]], start)):
            yield scratch[:count]
            start += count

    def send(self, connection: socket.socket, size: int, moved: Moved) -> None:
        """The socket's timeout applies to each standstill, not to the whole transfer."""
        writable = select.poll()
        writable.register(connection, select.POLLOUT)
        sent, waited = 0, False
        while sent < size:
            try:
                count = os.sendfile(connection.fileno(), self.descriptor, sent, size - sent)
            except BlockingIOError:
                if waited:  # poll wakes only for much room; a slow peer has made at least a little
                    raise TimeoutError("timed out") from None
                waited = not writable.poll(1000 * (connection.gettimeout() or 0))
                continue
            if not count:
                raise OSError("the memory file has shrunk")
            sent, waited = sent + count, False
            moved(count)

    def receive(self, connection: socket.socket, size: int, moved: Moved) -> str:
        """Replace the content. Returns the checksums of what has arrived."""
        os.ftruncate(self.descriptor, size)
        scratch, checksums = _scratch(), []
        for start in range(0, size, BLOCK):
            state, at, end = xxhash.xxh3_64(), start, min(start + BLOCK, size)
            while at < end:
                count = connection.recv_into(scratch[: end - at])
                if not count:
                    raise ConnectionResetError("connection closed")
                state.update(scratch[:count])
                if os.pwrite(self.descriptor, scratch[:count], at) != count:
                    raise OSError("short write to a memory file")
                at += count
                moved(count)
            checksums.append(state.hexdigest())
        return "".join(checksums)


def _scratch() -> memoryview:
    """Page-aligned: on AMD CPUs the kernel copies several times slower to the address that malloc returns."""
    if not hasattr(_local, "scratch"):
        _local.scratch = memoryview(mmap.mmap(-1, _PIECE, mmap.MAP_PRIVATE))
    scratch: memoryview = _local.scratch
    return scratch
