"""Finds another live run that saves into the same folder.

A run's first node keeps rewriting a marker that is named after the folder, under the root and in shared memory.
Only a marker that is seen to change counts, so this needs no locks, no common clock and no cleanup after a crash.
"""

import contextlib
import hashlib
import os
import re
import threading
import time
from pathlib import Path

from ciuic.agent.containment import contained
from ciuic.agent.workers.progress_records import make_user_directory
from ciuic.formats import privacy
from ciuic.formats.layout import RunDir
from ciuic.system import nfs
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, LedgerEntry, described_program, newest, of_kind

MARKERS = ".folders"
_GONE_S = 60.0  # outlasts most restarts of the other run
_TOKEN = 8  # random bytes in a marker, before the run's path


def folder_of(entries: list[LedgerEntry]) -> str:
    """Where the newest training saves; "" while that is unknown."""
    start, program = newest(entries, Kind.STARTED), described_program(entries)
    if start and start.folder and start.framework != "lightning":  # whose folder may be only a parent
        return start.folder
    if program and program.layout:
        return program.folder
    if saves := of_kind(entries, Kind.SAVED):
        save, path = saves[-1], Path(saves[-1].path)
        numbered = any(int(digits) == save.step for digits in re.findall(r"\d+", path.name))
        series = numbered or path.name in save.files or any(item.path != save.path for item in saves)
        return save.folder if series else save.path  # or it saves into one directory again and again
    return str(Path(wrote.path).parent) if (wrote := newest(entries, Kind.WROTE)) else ""


class FolderWatch:
    """Detects a second run in the save folder. `facts`: `folder` and `run`; empty if none, None until known."""

    def __init__(self, run: RunDir, period_s: float) -> None:
        self.facts: dict[str, str] | None = None
        self.active = False  # this is the first node, and the program runs
        self._run, self._period_s = run.path, period_s
        self._entries = EntryReader(str(run.saves), nfs.open_shared)
        self._own: list[Path] = []
        self._others: dict[Path, bytes] = {}
        self._folder, self._quiet_s = "", 0.0

    def start(self) -> None:
        def work() -> None:
            while True:
                with contained("the check for a shared folder"), contextlib.suppress(OSError):
                    self.poll()
                time.sleep(self._period_s)

        threading.Thread(target=work, name="folder", daemon=True).start()

    def poll(self) -> None:
        before, self._others = self._others, {}
        folder = folder_of(self._entries._poll()) if self.active else ""  # noqa: SLF001
        if not folder or (folder != self._folder and nfs.Listings().lack(folder)):
            return
        self._folder, real = folder, Path(folder).resolve()
        if (own := self._markers(real)) != self._own:
            self.remove_markers()
            self._own = own
        for marker in own:
            with contextlib.suppress(OSError):
                self._exchange(marker)
        changed = (data for path, data in self._others.items() if data and before.get(path, data) != data)
        runs = {
            data[_TOKEN:].decode(errors="replace").removeprefix(f"{self._run.parent}/") for data in changed
        }
        self._quiet_s = 0.0 if self.facts and self.facts["run"] in runs else self._quiet_s + self._period_s
        if self._quiet_s >= _GONE_S or (runs and not self.facts):
            self.facts, self._quiet_s = {"folder": str(real), "run": max(runs)} if runs else {}, 0.0

    def remove_markers(self) -> None:
        for marker in self._own:
            with contextlib.suppress(OSError):
                marker.unlink()

    def _markers(self, folder: Path) -> list[Path]:
        """Device numbers differ between hosts. The inode tells apart equal paths on their local disks."""
        stat = folder.stat()
        places = ((self._run.parent, folder), (make_user_directory(), stat.st_dev))
        return [
            place / MARKERS / f"{_digest(key)}-{stat.st_ino}.{_digest(self._run)}" for place, key in places
        ]

    def _exchange(self, own: Path) -> None:
        privacy.make_shared(own.parent)
        with open(nfs.open_shared(own, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW), "wb") as file:
            file.write(os.urandom(_TOKEN) + bytes(self._run))
        for path in set(own.parent.glob(f"{own.stem}.*")) - {own}:
            with (
                contextlib.suppress(OSError),
                open(nfs.open_shared(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as other,
            ):
                self._others[path] = other.read(500)


def _digest(value: object) -> str:
    return hashlib.sha256(os.fsencode(str(value))).hexdigest()[:16]
