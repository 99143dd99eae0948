"""Whether a folder can hold a run. Mounts of object stores cannot."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from ciuic.config import Problem
from ciuic.messages import Message
from ciuic.system.mounts import mount_of

_REPORTED_ELSEWHERE = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES})


def storage_problems(root: Path) -> list[Problem]:
    """Try each operation that the run directory's protocol rests on."""
    lacking = ""
    try:
        with TemporaryDirectory(dir=root, prefix=".probe-", ignore_cleanup_errors=True) as name:
            (folder := Path(name, "folder")).mkdir()
            (file := folder / "file").write_bytes(b"00")
            operations: dict[str, Callable[[], object]] = {
                Message("platform.hard_links"): lambda: os.link(file, folder / "link"),
                Message("platform.writes_in_place"): lambda: _overwrite(file),
                Message("platform.renames"): lambda: folder.rename(folder.with_name("renamed")),
            }
            for what, operation in operations.items():
                lacking = what
                operation()
    except OSError as error:
        if lacking and error.errno not in _REPORTED_ELSEWHERE:
            why = Message(
                "platform.unfit_storage",
                path=root,
                kind=mount_of(root).kind or "?",
                what=lacking,
                error=error.strerror,
            )
            return [Problem(where="run.root", what=why)]
    return []


def _overwrite(path: Path) -> None:
    with path.open("r+b", buffering=0) as file:
        file.write(b"1")
