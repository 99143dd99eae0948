"""Gives up the copies of ended trainings whose checkpoints the program has deleted or overwritten."""

from __future__ import annotations

import contextlib
import os
import random
import threading
from collections.abc import Callable, Collection, Iterator

from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, newest, of_kind, written_folders
from ciuic_hook.shared.saves.protection import Protection, stamp

_FEATURE = "releasing the copies of deleted checkpoints"
_CHECKED = 4  # a sweep ends after so many of the newest, and as many random ones, that are still there


def ended(entries: list[LedgerEntry]) -> list[LedgerEntry]:
    """The last entry of each training that has a checkpoint, and has finished or was left for another one."""
    found = []
    starts = {item.training: item for item in of_kind(entries, Kind.STARTED)}
    saves = {item.training: item.name for item in of_kind(entries, Kind.SAVED)}
    left = of_kind(entries, Kind.LEFT)
    last = {(item.at, item.launch): item.name for item in of_kind(entries, Kind.STARTED)} if left else {}
    left = [item for item in left if item.name < last.get((item.at, item.launch), "")]
    for end in (*of_kind(entries, Kind.FINISHED), *left):
        start = starts.get(end.training)
        if start and end.training in saves and end.name > max(start.name, saves[end.training]):
            found.append(end)
    return sorted(found, key=lambda item: item.name)


class Releaser:
    """Removes the copies of ended trainings. It calls `report` first, so no entry names a copy that is gone."""

    def __init__(self, protection: Protection, report: Callable[[LedgerEntry], None]) -> None:
        self._protection, self._report = protection, report
        self._entries: list[LedgerEntry] = []
        self._ends: list[LedgerEntry] = []
        self._earlier: dict[str, bool] = {}  # by the ends in earlier starts: whether they count
        self._start: object = None
        self._own: Collection[str] = ()
        self._random = random.Random()  # not the program's

    def follow(
        self, entries: list[LedgerEntry], at: tuple[int, int], own: Collection[str] = (), but: str = ""
    ) -> None:
        """Choose the trainings to check, all `but` one. `own`: those of this process, which certainly sees their files.

        A restarted script may clear its folder and then come to a training of an earlier start. So that one counts
        only if its checkpoint is still there when a later training has saved.
        """
        if entries is self._entries:
            return
        starts, save = of_kind(entries, Kind.STARTED), newest(entries, Kind.SAVED)
        begun = {item.training for item in starts if item.at == at and item.launch == starts[-1].launch}
        passed = save.training if save and save.at == at and save.training in begun else ""
        if (start := (at, starts[-1].launch if starts else "")) != self._start:
            self._start, self._earlier = start, {}
        self._entries, self._own = entries, own
        ends = (end for end in ended(entries) if end.training != but)
        self._ends = [end for end in ends if end.training in begun or self._survived(end, passed)]

    def sweep(self) -> None:
        """Its cost does not grow with the number of checkpoints that the program keeps."""
        ends, present = self._ends, 0
        while present < min(len(ends), 2 * _CHECKED):
            last = len(ends) - 1 - present
            in_order = present < _CHECKED or len(ends) <= 2 * _CHECKED
            position = last if in_order else self._random.randrange(len(ends) - _CHECKED)
            if self._is_gone(ends[position]):
                self._release(ends.pop(position))
            else:
                present += 1

    def _release(self, end: LedgerEntry) -> None:
        save = self._save(end)
        # Without a copy in sight, the original may be on another node or in a container.
        if end.training in self._own or self._protection.find(save):
            release = LedgerEntry(
                Kind.RELEASED,
                *end.at,
                end.serial + 1,
                training=end.training,
                folder=save.folder,
                step=save.step,
            )
            self._report(release)
            self._protection.release(
                end.training, written_folders(self._entries, end.training), until=release.name
            )

    def _survived(self, end: LedgerEntry, passed: str) -> bool:
        if end.name not in self._earlier and end.training < passed:
            self._earlier[end.name] = not self._is_gone(end)
        return self._earlier.get(end.name, False)

    def _is_gone(self, end: LedgerEntry) -> bool:
        """A new time on the same file, or an edit of a smaller file, does not make it another checkpoint."""
        save = self._save(end)
        if not save.files:
            return False
        largest = max(save.files, key=save.files.__getitem__)
        try:
            found = {name: stamp(os.path.join(save.folder, name)) for name in save.files}
            if None in found.values() or found[largest] == save.files[largest]:
                return None in found.values()
            place = self._protection.find(save)
            return not (
                place and os.path.samefile(*(os.path.join(at, largest) for at in (place, save.folder)))
            )
        except OSError:  # unknown
            return False

    def _save(self, end: LedgerEntry) -> LedgerEntry:
        return of_kind(self._entries, Kind.SAVED, end.training)[-1]


class _Thread(threading.local):
    depth = 0
    start: LedgerEntry | None = None  # of the outermost training that it runs


class ProcessReleaser:
    """Runs a `Releaser` under a lock at each start and save, since trials may be faster than the agent's poll."""

    def __init__(self, protection: Protection, report: Callable[[LedgerEntry], None]) -> None:
        self._releaser, self._report = Releaser(protection, report), report
        self._lock, self._thread = threading.Lock(), _Thread()
        self._own: set[str] = set()

    def began(self, start: LedgerEntry, entries: list[LedgerEntry]) -> None:
        """On rank 0, after its report of the start."""
        self._own.add(start.training)
        if not self._thread.depth or self._thread.start is None:
            self._thread.start = start
        with self._lock:
            attempt(_FEATURE, self._releaser.follow, entries, start.at, self._own)
        self.release()

    def release(self) -> None:
        if self._lock.acquire(blocking=False):
            try:
                attempt(_FEATURE, self._releaser.sweep)
            finally:
                self._lock.release()

    def left(self, start: LedgerEntry) -> None:
        """The training counts as ended once the program begins another one."""
        attempt(
            _FEATURE,
            self._report,
            LedgerEntry(Kind.LEFT, *start.at, training=start.training, launch=start.launch),
        )

    @contextlib.contextmanager
    def training(self) -> Iterator[None]:
        thread = self._thread
        thread.depth += 1
        try:
            yield
        except Exception:
            if thread.depth == 1 and thread.start is not None:
                self.left(thread.start)
            raise
        finally:
            thread.depth -= 1
            thread.start = thread.start if thread.depth else None
