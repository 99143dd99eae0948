"""Whether a directory's file system takes data, and if not, why."""

import errno
import os
import tempfile
from pathlib import Path

from ciuic.messages import Message

_CODES = {errno.ENOSPC: "disk.no_space", errno.EDQUOT: "disk.quota", errno.EROFS: "disk.read_only"}
_PROBE_BYTES = 32 * 1024  # enough for the records of a restart


def is_disk_error(error: BaseException) -> bool:
    """Whether it says that a file system is full, over quota or read-only."""
    return isinstance(error, OSError) and error.errno in _CODES


def probe(directory: Path) -> OSError | None:
    """The disk error of writing a small file without a name; a quota shows in no other way.

    Other errors, such as a missing permission, say nothing about the disk.
    """
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=".probe-") as file:
            file.write(os.urandom(_PROBE_BYTES))  # zeros take no space on a compressing file system
    except OSError as error:
        return error if is_disk_error(error) else None
    return None


def describe(directory: Path, error: OSError) -> str:
    """What is wrong with which disk."""
    code, real = _CODES.get(error.errno or 0, "disk.no_space"), directory.resolve()
    mount = next(path for path in (real, *real.parents) if os.path.ismount(path))
    try:
        disk = os.statvfs(real)
    except OSError:
        return Message(code, mount=mount)
    no_inodes = error.errno == errno.ENOSPC and disk.f_files and not disk.f_favail
    return Message("disk.no_inodes" if no_inodes else code, mount=mount)


def disk_problem(directory: Path) -> str:
    """`probe` and `describe`; empty if the disk takes data."""
    error = probe(directory)
    return describe(directory, error) if error else ""
