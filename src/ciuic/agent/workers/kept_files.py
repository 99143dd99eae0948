"""Brings back this node's files in shared memory after systemd-logind has removed them (RemoveIPC, at a logout).

The ranks go on writing to the files that they have open. The agent keeps each file open too, and puts a link to its
descriptor in the place of a name that was removed.
"""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ciuic.agent.workers.progress_records import hook_directory, make_user_directory, run_directory
from ciuic.formats.layout import RunDir

_REMOVAL_S = 2.0  # one removal, name by name, takes less than this


@dataclass(kw_only=True)
class _File:
    descriptor: int
    inode: int
    seen_at: float


class KeptFiles:
    """Holds files open in order to restore them, only after the loss of a sentinel that nothing else removes."""

    def __init__(self, run: RunDir, attempt: int, node: str) -> None:
        self._directory, self._hook, self._prefix = (
            run_directory(run),
            hook_directory(run, attempt),
            f"{node}-",
        )
        self._files: dict[str, _File] = {}
        self._sentinel: int | None = None
        self._removed_at, self._listed_at = float("-inf"), float("-inf")

    def restore(self, now: float, reinstall: Callable[[], None]) -> bool:
        """Call it each turn. True when a removal is noticed. `reinstall` writes the agent's own files again."""
        removed = self._sentinel is not None and not os.fstat(self._sentinel).st_nlink
        if self._sentinel is None or removed:
            previous, path = self._sentinel, make_user_directory() / ".present"
            self._sentinel = os.open(path, os.O_RDONLY | os.O_CREAT, 0o600)
            if previous is not None:
                os.close(previous)
                self._removed_at = now
        if now - self._removed_at < _REMOVAL_S:
            with contextlib.suppress(FileNotFoundError, FileExistsError):  # the removal is still going on
                reinstall()
                self._link()
        self._follow(now)
        return removed

    def _link(self) -> None:
        for name, file in self._files.items():
            if not os.path.lexists(name):
                Path(name).parent.mkdir(parents=True, exist_ok=True)
                Path(name).symlink_to(f"/proc/{os.getpid()}/fd/{file.descriptor}")

    def _follow(self, now: float) -> None:
        for directory in (self._hook, *self._directory.glob("a*-g*")):
            with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
                for entry in entries:
                    if entry.name.startswith(self._prefix) or directory == self._hook:
                        self._hold(entry, now)
        for name, file in list(self._files.items()):
            if self._listed_at - file.seen_at > _REMOVAL_S:
                os.close(self._files.pop(name).descriptor)
        self._listed_at = now

    def _hold(self, entry: os.DirEntry[str], now: float) -> None:
        known = self._files.get(entry.path)
        if known is not None and (known.inode == entry.inode() or entry.is_symlink()):
            known.seen_at = now
        elif not entry.is_dir() and not entry.is_symlink():
            with contextlib.suppress(FileNotFoundError):
                descriptor = os.open(entry.path, os.O_PATH)
                self._files[entry.path] = _File(descriptor=descriptor, inode=entry.inode(), seen_at=now)
                if known is not None:
                    os.close(known.descriptor)
