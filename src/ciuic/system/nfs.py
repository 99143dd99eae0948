"""Access to files that another host writes, in spite of what an NFS client caches.

A client remembers attributes and missing names for up to a minute, and asks the server when a file or a directory is
opened. With NFS 4 it may also get a delegation for a file that it opens; if it then loses power, whoever opens, replaces
or removes that file waits until the lease has expired, 90 s by default.
"""

import contextlib
import ctypes
import fcntl
import functools
import itertools
import os
from collections.abc import Callable
from pathlib import Path

from ciuic.system.mounts import parse_mounts, read_mountinfo

_MOST_NAMES = 5000
_DIRECTORY_DELEGATIONS = Path("/sys/module/nfsv4/parameters/directory_delegations")
_AT_FDCWD, _AT_STATX_FORCE_SYNC, _STATX_MTIME, _STATX_BYTES = -100, 0x2000, 0x40, 256


def open_shared(path: str | Path, flags: int, mode: int = 0o644) -> int:
    """`os.open`, without a delegation: a client declines one for direct I/O. The descriptor itself is buffered."""
    try:
        direct = is_nfs4(os.fspath(path).rpartition("/")[0] or ".")
    except OSError:
        direct = False
    if not direct:
        return os.open(path, flags, mode)
    descriptor = os.open(path, flags & ~os.O_APPEND | os.O_DIRECT, mode)  # NFS refuses the two together
    fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
    return descriptor


def touch(path: Path) -> None:
    """Create an empty file if it is missing. A delegation for writing would also block `stat` on other hosts."""
    os.close(open_shared(path, os.O_WRONLY | os.O_CREAT, 0o666))


def is_nfs4(directory: str) -> bool:
    return _is_of_type(directory, "nfs4")


@functools.lru_cache(maxsize=1024)
def _is_of_type(directory: str, *kinds: str) -> bool:
    device = os.stat(directory).st_dev  # noqa: PTH116
    return any(mount.device == device and mount.kind in kinds for mount in parse_mounts(read_mountinfo()))


def revalidate(directory: Path) -> bool:
    """Call it before listing a directory that other hosts write. True if it had to ask the server.

    A client that holds a delegation for the parent opens a directory without asking.
    """
    with contextlib.suppress(OSError):
        if is_nfs4(os.fspath(directory)) and (statx := _statx_if_delegating()):
            result = ctypes.create_string_buffer(_STATX_BYTES)
            return statx(_AT_FDCWD, bytes(directory), _AT_STATX_FORCE_SYNC, _STATX_MTIME, result) == 0
    return False


@functools.cache
def _statx_if_delegating() -> Callable[..., int] | None:
    with contextlib.suppress(OSError):
        if _DIRECTORY_DELEGATIONS.read_bytes().startswith(b"Y"):
            return getattr(ctypes.CDLL(None), "statx", None)
    return None


def refresh(directory: Path) -> bool:
    """Make this host see the names that are in the directory now. False if it cannot be listed.

    One request if it is unchanged. Only the first entries are read, so its size does not matter.
    """
    try:
        return _list(directory)
    except FileNotFoundError:
        if directory == directory.parent or not refresh(directory.parent):
            return False
    except OSError:
        return False
    try:
        return _list(directory)
    except OSError:
        return False


def _list(directory: Path) -> bool:
    if not revalidate(directory):
        with os.scandir(directory) as entries:
            next(entries, None)
    return True


def make_directory(path: Path, *, parents: bool = False, mode: int = 0o777) -> None:
    """`Path.mkdir(exist_ok=True)`, which fails if another host has created a name that is cached as missing."""
    try:
        path.mkdir(mode, parents=parents, exist_ok=True)
    except FileExistsError as error:
        refresh(Path(error.filename).parent)
        path.mkdir(mode, parents=parents, exist_ok=True)


def exists(path: Path) -> bool:
    """`Path.exists` for a name that another host creates."""
    return path.exists() or (refresh(path.parent) and path.exists())


def names(directory: Path) -> list[str]:
    """The names that are not hidden; none if the directory is missing."""
    revalidate(directory)
    try:
        found = os.listdir(directory)  # noqa: PTH208 - thousands a second
    except FileNotFoundError:
        found = os.listdir(directory) if refresh(directory) else []  # noqa: PTH208
    return [name for name in found if not name.startswith(".")]


class Listings:
    """Tells that one of the user's paths is missing without looking it up. Each directory is read once.

    After a failed look-up of ours, the program on this host would miss what another host creates under that name.
    """

    def __init__(self) -> None:
        self._names = functools.cache(_writable_listing)

    def lack(self, path: str) -> bool:
        """False in any doubt, and outside NFS."""
        directory = "/" if path.startswith("/") else "./"
        for name in filter(None, path.split("/")):
            known = None if name.startswith(".") else self._names(directory)  # servers hide `.snapshot`
            if known is not None and name.casefold() not in known:
                return True
            directory += f"{name}/"
        return False


def _writable_listing(directory: str) -> set[str] | None:
    """The names in a writable directory on NFS; None for any other, and for a very large one."""
    with contextlib.suppress(OSError, ValueError):
        if _is_of_type(directory, "nfs", "nfs4") and os.access(directory, os.W_OK):
            revalidate(Path(directory))
            with os.scandir(directory) as entries:
                found = [entry.name.casefold() for entry in itertools.islice(entries, _MOST_NAMES)]
            return set(found) if len(found) < _MOST_NAMES else None
    return None
