"""Whose a file is, also on a volume that maps owners: NFS with `root_squash` or `all_squash`, or a fixed uid."""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile

_NOBODY = 65534
_new_file_owners: dict[int, int] = {}  # by device


def owner_of(path: str | os.PathLike[str], *, follow_symlinks: bool = True) -> int:
    """This process's uid if the file has the owner that its new files get there, unless another user has recorded it."""
    status = os.stat(path, follow_symlinks=follow_symlinks)
    place = os.path.realpath(path) if follow_symlinks else os.path.abspath(path)
    if status.st_uid != os.getuid() and not _is_mapped(place, status):
        return status.st_uid
    with contextlib.suppress(OSError, ValueError), open(_record(path), "rb") as file:
        return int(file.read())
    return os.getuid()


def record_owner(folder: str | os.PathLike[str]) -> None:
    """For volumes that give all users one owner. A `chown` of the folder voids the record."""
    with open(_record(folder), "w", encoding="ascii") as file:
        file.write(str(os.getuid()))


def _record(folder: str | os.PathLike[str]) -> str:
    return os.path.join(folder, f"owner-{os.stat(folder).st_uid}")


def _is_mapped(path: str, status: os.stat_result) -> bool:
    try:
        if status.st_dev not in _new_file_owners:
            with tempfile.TemporaryFile(dir=path if os.path.ismount(path) else os.path.dirname(path)) as file:
                _new_file_owners[status.st_dev] = os.fstat(file.fileno()).st_uid
    except (
        OSError
    ) as error:  # without a new file: only the owner reads a private one, and root becomes nobody
        private = not status.st_mode & 0o077 and os.access(path, os.R_OK)
        unwritable = error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EROFS}
        return unwritable and (private if os.getuid() else status.st_uid == _NOBODY)
    return status.st_uid == _new_file_owners[status.st_dev]
