"""Reports the saves of one training and its end, and writes each rank's record beside them."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from dataclasses import replace
from enum import IntEnum
from typing import Any

from ciuic_hook.resume.checking import FEATURE as _CHECKING
from ciuic_hook.resume.checking import Checker
from ciuic_hook.resume.run_context import RunContext
from ciuic_hook.resume.selection import ResumeDecision
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.saves.interrupted import EDITED
from ciuic_hook.shared.saves.ledger import DIVERGED, Kind, LedgerEntry, of_kind
from ciuic_hook.shared.saves.protection import is_stand_in, remove, stamps
from ciuic_hook.shared.saves.records import new_record
from ciuic_hook.shared.snapshots.names import RECORD, WEIGHTS_ONLY, record_name
from ciuic_hook.shared.snapshots.reading import OF_ONE_RANK
from ciuic_hook.shared.training.agreement import Ranks

_DETACH_S = 60.0


class Order(IntEnum):
    """Of the entries that follow each save."""

    SAVING = 0
    WRITTEN = 1
    SAVED = 2  # each later edit of the checkpoint by a callback takes the next number
    FLUSHED = 62
    FINISHED = 63
    NEXT = 64


class SaveRecorder:
    """Records one rank's saves. A save begins with `before_save`, and counts once one rank has called `saved`."""

    def __init__(self, job: RunContext, ranks: Ranks, decision: ResumeDecision, checker: Checker) -> None:
        self._job, self._ranks, self._checker = job, ranks, checker
        self._start, self._resumed = decision.start, decision.save is not None
        self._folders: set[str] = set()
        self._saves = 0
        self.step = 0  # of the last save that this rank has reported
        self.lacks_state = False  # the last save, as far as this rank knows
        self._newest: LedgerEntry | None = None  # on rank 0: the last save, with its files as last seen
        self._key = ""  # of that save, if another rank may report it

    def before_save(self, path: str, key: str = "") -> None:
        """With `key`, the other ranks wait until the files that they will overwrite are unlinked."""
        watch.run(watch.saving)
        attempt(_CHECKING, self._checker.before_save)
        self._saves, self._newest, self._key = self._saves + 1, None, ""
        if self._ranks.first:
            try:
                self._job.report(self._entry(Kind.SAVING, path, Order.SAVING))
                self._job.protection.detach(path)
            finally:
                if key:
                    self._ranks.if_reachable(self._ranks.publish, f"detached/{key}", None)
        elif key and not self._ranks.decides:
            self._ranks.if_reachable(self._ranks.receive, f"detached/{key}", _DETACH_S)

    def record(self, path: str, step: int, *, whole: bool = False) -> dict[str, Any]:
        """On every rank: write its record of the newest save. Returns the source for `saved`."""
        self._job.protection.reattach()
        self.lacks_state = True
        name = record_name(*self._job.at, self.serial(Order.SAVING))

        def write() -> None:
            with contextlib.suppress(OSError):  # the resume is then not checked
                place = (os.environ["CIUIC_RUN_DIR"], os.path.dirname(path), self._start.training, name)
                folder = new_record(*place, prune=self._ranks.first)
                self.lacks_state = not self._checker.write(folder, step, whole=whole)

        attempt("recording the state at a save", write)
        return {RECORD: name}

    def saved(
        self, path: str, step: int, *, shared: bool = True, source: dict[str, Any] | None = None
    ) -> None:
        """Report a complete checkpoint. Without `shared`, its files differ by node and are not protected."""
        save = replace(self._entry(Kind.SAVED, path, Order.SAVED), step=step, source=source or {})
        save = replace(save, files=stamps(save.folder, [path]) if shared else {})
        self._job.saved(save)
        self.lacks_state |= watch.broken or any(map(save.source.get, (WEIGHTS_ONLY, EDITED)))
        self.step = step
        self._newest, self._key = save if self._ranks.first and shared else None, ""
        if self._resumed and WEIGHTS_ONLY not in save.source and not watch.broken:
            for old in filter(is_stand_in, of_kind(self._job.entries(), Kind.SAVED, save.training)):
                if old.path != path and (old.step or 0) <= step:
                    remove(old.path)

    def written(
        self, path: str, step: int, key: str, source: dict[str, Any], *, needs: str, counts: bool
    ) -> None:
        """On every rank, between the framework's save and its callbacks. `needs`: a file that a resume reads.

        `counts`: a resume may use it although the callbacks have not returned.
        """
        save = replace(self._entry(Kind.SAVING, path, Order.WRITTEN), step=step)
        if self._ranks.first:
            self._newest = replace(save, files=stamps(save.folder, [path]))
        last = self._ranks.if_reachable(self._ranks.arrives_last, f"written/{key}")
        if last and counts and not watch.broken and os.path.exists(os.path.join(path, needs)):
            self._job.report(replace(save, files=stamps(save.folder, [path]), source=source))

    def callbacks_done(
        self, path: str, key: str, source: dict[str, Any]
    ) -> tuple[str, dict[str, Any]] | None:
        """On every rank, after `written`. The last one gets rank 0's `path` and the source for `saved`."""
        if (written := self._newest) is not None:
            save = self._entry(Kind.SAVED, path, Order.SAVED)
            files = stamps(save.folder, [path])
            source[EDITED] = _without_rank_files(files) != _without_rank_files(written.files)
            self._newest, self._key = (
                replace(save, step=written.step, files=files, source=source),
                f"saved/{key}",
            )
        found = self._ranks.if_reachable(self._from_first, f"saved/{key}", {"path": path, "source": source})
        return None if found is None else (found["path"], found["source"])

    @property
    def reports_alone(self) -> bool:
        """On rank 0, once the store is gone: no rank can tell that it is the last one."""
        return self._ranks.first and self._ranks.store_gone

    def _from_first(self, key: str, value: dict[str, Any]) -> dict[str, Any] | None:
        """Rank 0's value on the rank that arrives last, and None on the others. Never waits."""
        ranks = self._ranks
        if ranks.first:
            ranks.publish(f"{key}/value", value)
        if not ranks.arrives_last(key):
            return None
        return value if ranks.first else dict(ranks.receive(f"{key}/value", _DETACH_S))

    def before_callbacks(self, step: int | None) -> None:
        """With `after_callbacks`: what callbacks do to the newest checkpoint is part of it.

        `step`: for the events of every step, which are watched only up to the one after the save.
        """
        if (save := self._watched(step)) is not None:
            self._newest = replace(save, files=stamps(save.folder, [save.path]))

    def after_callbacks(self, step: int | None) -> None:
        save = self._watched(step)
        if save is None or (files := stamps(save.folder, [save.path])) in ({}, save.files):
            return
        # Until all have arrived, whoever reports the save will see the edit.
        if not self._key or self._ranks.if_reachable(self._ranks.all_arrived, self._key):
            self._newest = replace(save, serial=save.serial + 1, files=files)
            self._job.saved(self._newest)

    def _watched(self, step: int | None) -> LedgerEntry | None:
        save = self._newest
        if save is None or save.kind is not Kind.SAVED or save.serial + 1 >= self.serial(Order.FLUSHED):
            return None
        return save if step is None or step <= (save.step or 0) + 1 else None

    def cannot_resume(self, reason: str) -> None:
        start = self._start
        self._job.report(replace(start, serial=self.serial(Order.SAVED), step=None, reason=reason))

    def finished(self, step: int, result: dict[str, Any] | None = None) -> None:
        if self._ranks.first:
            end = self._entry(Kind.FINISHED, self._start.folder, Order.FINISHED)
            self._job.report(replace(end, step=step, source=result or {}, reason=DIVERGED * watch.broken))
            atexit.register(_release, self._job, self._start.training, self._folders)

    def left(self) -> None:
        """For a loop, which may be continued: it counts as ended once another training begins."""
        if self._ranks.first:
            self._job.releaser.left(self._start)

    def serial(self, offset: Order) -> int:
        """Serials count from rank 0's clock, so they are in order whichever host reports."""
        return self._start.serial + Order.NEXT * self._saves + offset

    def _entry(self, kind: Kind, path: str, offset: Order) -> LedgerEntry:
        start, folder = self._start, os.path.dirname(path)
        self._folders.add(folder)
        return self._job.entry(
            kind,
            serial=self.serial(offset),
            training=start.training,
            framework=start.framework,
            folder=folder,
            path=path,
        )


def _release(job: RunContext, training: str, folders: set[str]) -> None:
    """The agent cleans up when the run completes, but cannot see into a container's own mounts."""
    if not (hasattr(sys, "last_value") or watch.broken or os.path.isdir(os.environ["CIUIC_RUN_DIR"])):
        job.protection.release(training, folders)


def _without_rank_files(files: dict[str, list[int]]) -> dict[str, list[int]]:
    """Other ranks may still be writing theirs."""
    return {name: value for name, value in files.items() if not OF_ONE_RANK.search(name)}
