"""Tells from its open files whether a program seems to be writing a checkpoint."""

import os
import re
import stat
import time
from collections.abc import Iterable
from pathlib import Path

from ciuic.system.process_tree import Process, written_by

WRITING_S = 120.0  # the longest wait for a checkpoint that the program writes on its own
_RECENT_S = 30.0
_BETWEEN_FILES_S = 0.5
_SEVERAL_FILES_S = 10.0  # a program that never pauses between files is then ended between two
_NO_CHECKPOINT = re.compile(
    r"^/(?:dev/(?!shm/)|proc/|sys/|memfd:)|^/dev/shm/(?:ciuic-|[^/]*$)| \(deleted\)$|tfevents|/std(?:out|err)$"
    r"|\.(?:log|txt|out|err|jsonl|csv|tsv|wandb|lock|pid|db|sqlite3?|db-\w+)$"
)
_LIKE_CHECKPOINT = re.compile(
    r"(?i)(?:ckpt|checkpoint|snapshot|model|weights|state|last|step[-_]?\d)[^/]*$|(?:ckpt|checkpoint)[^/]*/[^/]*$"
    r"|\.(?:pth?|bin|safetensors|distcp|pkl|npz|tmp|part|partial)$"
)


class WriteWatch:
    """Detects checkpoint writes, across the gaps between files. It asks to wait for `WRITING_S` at most."""

    def __init__(self) -> None:
        self._writing_since: float | None = None
        self._written_at = float("-inf")

    def writing(self, processes: Iterable[Process], now: float) -> bool:
        """Whether to wait because one of them seems to be writing a checkpoint."""
        if any(_writes(process.pid) for process in processes if process.state not in {"T", "t"}):
            self._written_at = now
            self._writing_since = now if self._writing_since is None else self._writing_since
        if self._writing_since is None or now - self._writing_since > WRITING_S:
            return False
        gap = _BETWEEN_FILES_S if now - self._writing_since < _SEVERAL_FILES_S else 0.0
        return now - self._written_at <= gap


def _writes(pid: int) -> bool:
    """Whether it has a file open for writing that has changed lately and is no log."""
    files = written_by(pid, lambda target: target.startswith("/") and not _NO_CHECKPOINT.search(target))
    return any(_is_checkpoint(link, target) for link, target in files if int(link.name) > 2)


def _is_checkpoint(link: Path, target: str) -> bool:
    try:
        info = (link.parents[1] / "fdinfo" / link.name).read_text(encoding="ascii", errors="replace")
        flags = int(info.partition("flags:")[2].split()[0], 8)
        if flags & os.O_APPEND:
            return False
        file = link.stat()
        recent = stat.S_ISREG(file.st_mode) and time.time() - file.st_mtime < _RECENT_S
        return recent and (bool(_LIKE_CHECKPOINT.search(target)) or _is_binary(link))
    except (OSError, IndexError):
        return False


def _is_binary(path: Path) -> bool:
    with path.open("rb", buffering=0) as file:
        return b"\0" in file.read(1024)
