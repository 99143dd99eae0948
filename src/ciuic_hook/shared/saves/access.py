"""Keeps what ciuic stores or restores of a checkpoint no more readable than the original."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable, Iterator

Access = dict[str, list[int]]  # mode and group, by absolute path
_GROUP, _OTHERS = stat.S_IRWXG, stat.S_IRWXO


def tighten(path: str) -> None:
    """Close it to other users, if it exists and its file system has modes."""
    with contextlib.suppress(OSError):
        status = os.lstat(path)
        if status.st_mode & (_GROUP | _OTHERS) and not stat.S_ISLNK(status.st_mode):
            os.chmod(path, stat.S_IMODE(status.st_mode) & ~(_GROUP | _OTHERS))


def make_private(folder: str) -> None:
    os.makedirs(folder, mode=0o700, exist_ok=True)
    tighten(folder)


def access_of(folder: str, names: Iterable[str]) -> Access:
    """Of these files and all folders above them. Left out: symbolic links, and what has an ACL."""
    found = {}
    for path in {path for name in names for path in _upwards(os.path.join(folder, name))}:
        with contextlib.suppress(OSError):
            status = os.lstat(path)
            if not stat.S_ISLNK(status.st_mode) and not _has_acl(path):
                found[path] = [stat.S_IMODE(status.st_mode), status.st_gid]
    return found


def make_folders(folder: str, access: Access) -> None:
    """Create the missing ones as they were."""
    for path in reversed(list(_upwards(folder))):
        if not os.path.isdir(path):
            with contextlib.suppress(FileExistsError):  # another rank restores it too
                os.mkdir(path, 0o700)
                restore_access(path, path, access)


def restore_access(path: str, original: str, access: Access) -> None:
    """Give `path` the access of `original`. It is private if that is unknown, or a folder above has been opened."""
    tighten(path)
    known = access.get(os.path.abspath(original))
    if known and not is_exposed(original, access):
        with contextlib.suppress(OSError):
            if os.stat(path).st_gid != known[1]:
                os.chown(path, -1, known[1])
            os.chmod(path, known[0] | (stat.S_IRWXU if os.path.isdir(path) else 0))


def is_exposed(path: str, access: Access) -> bool:
    """Whether a folder above `path` admits somebody whom it did not."""
    for folder in access.keys() & _upwards(os.path.dirname(path)):
        (mode, group), now = access[folder], os.stat(folder)
        if not mode & stat.S_IXOTH:
            admitted = mode if now.st_gid == group else 0
            if now.st_mode & ~admitted & (stat.S_IXGRP | stat.S_IXOTH):
                return True
    return False


def _has_acl(path: str) -> bool:
    """The group's bits are then only an upper bound."""
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except OSError:
        return False


def _upwards(path: str) -> Iterator[str]:
    path = os.path.abspath(path)
    while path != os.path.dirname(path):
        yield path
        path = os.path.dirname(path)
