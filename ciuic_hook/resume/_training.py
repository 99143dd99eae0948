"""One call of Trainer's `train` or Lightning's `fit`: where it resumes, and what it saves."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from ciuic_hook._log import attempt, exit_with_note, note
from ciuic_hook._progress import default_store
from ciuic_hook._runtime.agreement import Ranks
from ciuic_hook._runtime.batches import Batches
from ciuic_hook._runtime.choice import Rules, Tier
from ciuic_hook._runtime.numerics import watch
from ciuic_hook._runtime.retry import Retry
from ciuic_hook._runtime.snapshots.names import RECORD, WEIGHTS_ONLY, record_name
from ciuic_hook._runtime.snapshots.reading import OF_ONE_RANK
from ciuic_hook._runtime.verification.result import WEIGHTS, Check
from ciuic_hook.resume._checking import FEATURE as _CHECKING
from ciuic_hook.resume._checking import Checker
from ciuic_hook.resume._claiming import SEARCH, claim
from ciuic_hook.resume._entries import (
    DIVERGED,
    Entry,
    Kind,
    end_entry,
    entry_from,
    newest,
    of_kind,
    resume_point,
    unfinished,
)
from ciuic_hook.resume._interrupted import EDITED, complete_saves
from ciuic_hook.resume._job import Job, adopt_folder, stop
from ciuic_hook.resume._program import Program
from ciuic_hook.resume._protection import damaged, is_stand_in, remove, stamps
from ciuic_hook.resume._recognition import Identity
from ciuic_hook.resume._records import find_record, new_record
from ciuic_hook.resume._snapshots import FEATURE as _SNAPSHOTS
from ciuic_hook.resume._snapshots import Snapshots
from ciuic_progress import ExitCode

FLUSHED = "flushed"  # the reason of a save that the agent has made of a snapshot
_DECISION_S = 7200.0  # rank 0 may still be preparing data
_DETACH_S = 60.0
_REPORTING = 4  # ranks that report findings, besides rank 0
# The order of entries after each save. Callbacks that edit the checkpoint later use the gap.
_SAVING, _WRITTEN, _SAVED, _FLUSHED, _FINISHED, _SERIALS = 0, 1, 2, 62, 63, 64


class Training:
    """Rank 0 decides and the others follow. `save` is the checkpoint to continue from, if there is one."""

    def __init__(self, job: Job, rank: int, size: int) -> None:
        job.trainings += 1
        self._job = job
        self._ranks = Ranks(rank, size, f"{job.at}/{job.launch}/{job.trainings}")
        self._start = job.entry(Kind.STARTED)
        self._folders: set[str] = set()
        self._saves = 0
        self.save: Entry | None = None
        self.requested: str | None = None
        self.changed: tuple[str, ...] = ()  # since its previous start; see `Check`
        self.lost: tuple[str, ...] = ()
        self.result: dict[str, Any] = {}  # the metrics with which it finished in an earlier start
        self._snapshots: Snapshots | None = None
        self._newest: Entry | None = None  # on rank 0: the last save, with its files as last seen
        self.needs_check = False  # the program's own load has failed
        self._retry = Retry.from_environment()
        self._suspects: list[Entry] = []  # flushed snapshots that this start passes over
        self._key = ""  # of that save, if another rank may report it

    def choose(
        self,
        start: Entry,
        requested: Callable[[], str | None],
        identify: Callable[[], Identity] | None = None,
    ) -> None:
        """Decide where to resume. `requested` gives the checkpoint that the program itself names."""
        decision: Any = None
        if self._ranks.decides:
            try:
                # Ranks that decide separately could disagree, since their data and seeds may differ.
                if identify and start.signature != SEARCH and (self._ranks.size == 1 or default_store()):
                    start = replace(
                        start, identity=attempt("recognizing trainings", lambda: identify()._asdict()) or {}
                    )
                found = self._decide(replace(start, launch=self._job.launch), requested)
                decision = [None if item is None else asdict(item) for item in found]
                decision += [self.changed, self.lost, self._retry]
            finally:
                self._ranks.publish("decision", decision)
        else:
            decision = self._ranks.receive("decision", _DECISION_S)
        if decision is None:
            raise RuntimeError("rank 0 could not choose a checkpoint")
        start = entry_from(decision[0])
        self.changed, self.lost = map(tuple, decision[2:4])
        self._retry = Retry(*decision[4])
        self._start, self.result = replace(start, source={}), start.source
        self._job.starts.append(self._start)
        self.requested = self._start.path or None
        self.save = decision[1] and entry_from(decision[1])
        if self.save is not None and self.save.kind is not Kind.SAVED:
            stop(self.save)
        if self._ranks.first:
            self._job.report(replace(self._start, step=None))
            self._job.releaser.began(self._start, self._job.entries())

    @property
    def last_step(self) -> int | None:
        """Where this training ended in an earlier start."""
        return self._start.step

    def open(self, program: Program) -> Snapshots | None:
        """After `choose`, on every rank. Its `path` is the snapshot to load in place of `save`, if there is one."""
        self.checker = checker = Checker(program, self._ranks.rank, self._ranks.size, self._report)
        checker.automatic = self._job.settings.automatic
        checker.keeps_changes = checker.automatic and not self.requested  # else its framework decides
        snapshots: Snapshots | None = attempt(_SNAPSHOTS, self._open_snapshots, program)
        if snapshots and snapshots.path:
            checker.saved, snapshots.private = snapshots.private, {}
        else:
            checker.saved = checker.read(self._record_of(self.save))
        checker.earlier = checker.read(self._record_of(self.own_save) if self.from_snapshot else "")
        return snapshots

    def follow_batches(
        self, loader: Callable[[], Any], step: Callable[[], int], per_step: int = 0
    ) -> Batches:
        """After `choose`. The caller closes it."""
        return Batches(self._start.training, self._retry.skips, loader, step, per_step)

    def _open_snapshots(self, program: Program) -> Snapshots | None:
        job, start = self._job, self._start
        if not job.settings.snapshot_socket or start.reason or start.again:
            return None
        serial = partial(self._serial, _FLUSHED)
        self._snapshots = Snapshots(
            job, self._ranks, start, program, self.checker, serial, self._retry, self._stepped
        )
        self._snapshots.restore(self.save, _DECISION_S)
        return self._snapshots

    def _stepped(self) -> None:
        """Had this start failed too, the snapshots would have remained the newest state."""
        for item in self._suspects if self._ranks.first else ():
            self._job.report(self._job.entry(Kind.BYPASSED, training=item.training, save=item.name))

    @property
    def from_snapshot(self) -> bool:
        """Whether it resumes from one, in memory or flushed."""
        return bool(self._snapshots and self._snapshots.path) or bool(
            self.save and self.save.reason == FLUSHED
        )

    @property
    def own_save(self) -> Entry | None:
        """The newest checkpoint that the program's own code has written."""
        saves = of_kind(self._job.entries(), Kind.SAVED, self._start.training) if self.save else ()
        return next((item for item in reversed(saves) if item.reason != FLUSHED), None)

    def _record_of(self, save: Entry | None) -> str:
        if save is None:
            return ""
        return find_record(
            os.environ["CIUIC_RUN_DIR"], save.folder, save.training, save.source.get(RECORD, "")
        )

    def _stop_if_behind(self, step: int) -> None:
        """A program that chooses for itself must not fall back."""
        guards = self._ranks.first and self._job.settings.protect and not self._start.repeat
        if guards and self.save is not None and step < (self.save.step or 0):
            stop(self._job.refusal(Kind.BEHIND, self.save))

    def loaded(self, step: int) -> None:
        """Before the callbacks that begin the training."""
        save, snapshots = self.save, self._snapshots
        if step != (snapshots.step if snapshots and snapshots.path else save and save.step):
            self.checker.saved = {}
        attempt(_CHECKING, self.checker.loaded)

    def _verify(self, step: int) -> Check:
        """Ends the process if the weights differ, or if the program's own checkpoint may be more exact."""
        unknown = Check(step, unchecked=(WEIGHTS,)), [WEIGHTS] * self.needs_check, True
        check, weights, better = attempt(_CHECKING, self.checker.conclude, self.changed, self.lost) or unknown
        job, save, snapshots, own = self._job, self.save, self._snapshots, self.own_save
        in_memory, usable = bool(snapshots and snapshots.path), own is not None and not damaged(own)
        better = better and not (own and WEIGHTS_ONLY in own.source)
        listed = ", ".join(sorted(weights)[:3] or (check.lost + check.unchecked)[:3])
        if (weights and in_memory and save) or ((weights or better) and self.from_snapshot and usable):
            name = snapshots.name if snapshots and in_memory else save and save.name
            job.report(job.entry(Kind.REJECTED, training=self._start.training, save=name, reason=listed))
            exit_with_note(
                1, f"the state differs from the snapshot's ({listed}); the next start does not use it"
            )
        if weights and job.settings.protect:  # the agent writes a snapshot to disk before the job ends
            path, kept = (save.path, job.protection.kept_path(save)) if save else (self._start.folder, "")
            facts = {"training": self._start.training, "path": path, "step": check.step}
            job.report(job.entry(Kind.BEHIND, kept=kept, reason=listed, **facts))
            text = f"the loaded weights differ from those of step {check.step} ({listed})"
            exit_with_note(ExitCode.REFUSED, f"stopping before anything is overwritten: {text}")
        return check

    def _report(self, check: Check, serial: int = 0) -> None:
        """All ranks may find the same."""
        ranks = self._ranks
        if ranks.first or ((check.lost or check.differs) and ranks.arrival("findings") <= _REPORTING):
            entry = self._job.entry(Kind.CHECKED, training=self._start.training, source=asdict(check))
            self._job.report(replace(entry, serial=serial - ranks.rank) if serial else entry)

    def began(self, step: int) -> None:
        """Before the first step: check a resume, and report the step at which training continues."""
        self._stop_if_behind(step)
        if step:
            self._report(self._verify(step), self._start.serial - 2)  # the agent relays it first
        if self._snapshots is not None:
            attempt("closing a loaded snapshot", self._snapshots.loaded)
        if not self._ranks.first:
            return
        save, job = self.save, self._job
        snapshots = self._snapshots
        source = snapshots.source(step, on_disk=save is not None) if snapshots else {}
        source = source or ({"tier": Tier.DISK.value} if save and step else {})
        job.report(replace(self._start, serial=self._start.serial + 1, step=step, source=source))
        if snapshots and snapshots.step == step:
            note(f"resuming from a snapshot in memory (step {step})")
        elif save is not None and job.settings.automatic:
            note(f"resuming from {save.path} (step {step})")

    def before_save(self, path: str, key: str = "") -> None:
        """With `key`, the other ranks wait until the files that they will overwrite are unlinked."""
        watch.run(watch.saving)
        attempt(_CHECKING, self.checker.before_save)
        self._saves, self._newest, self._key = self._saves + 1, None, ""
        if self._ranks.first:
            try:
                self._job.report(self._entry(Kind.SAVING, path, _SAVING))
                self._job.protection.detach(path)
            finally:
                if key:
                    self._ranks.if_reachable(self._ranks.publish, f"detached/{key}", None)
        elif key and not self._ranks.decides:
            self._ranks.if_reachable(self._ranks.receive, f"detached/{key}", _DETACH_S)

    def record(self, path: str, step: int, *, whole: bool = False) -> dict[str, Any]:
        """On every rank: write its record of the newest save. Returns the source for `saved`."""
        self._job.protection.reattach()
        name = record_name(*self._job.at, self._serial(_SAVING))

        def write() -> None:
            with contextlib.suppress(OSError):  # the resume is then not checked
                place = (os.environ["CIUIC_RUN_DIR"], os.path.dirname(path), self._start.training, name)
                self.checker.write(new_record(*place, prune=self._ranks.first), step, whole=whole)

        attempt("recording the state at a save", write)
        return {RECORD: name}

    def saved(
        self, path: str, step: int, *, shared: bool = True, source: dict[str, Any] | None = None
    ) -> None:
        """Report a complete checkpoint. Without `shared`, its files differ by node and are not protected."""
        save = replace(self._entry(Kind.SAVED, path, _SAVED), step=step, source=source or {})
        save = replace(save, files=stamps(save.folder, [path]) if shared else {})
        self._job.saved(save)
        self._newest, self._key = save if self._ranks.first and shared else None, ""
        if self.save is not None and WEIGHTS_ONLY not in save.source and not watch.broken:
            for old in filter(is_stand_in, of_kind(self._job.entries(), Kind.SAVED, save.training)):
                if old.path != path and (old.step or 0) <= step:
                    remove(old.path)

    def written(self, path: str, step: int, key: str, source: dict[str, Any], *, needs: str) -> None:
        """On every rank, between the framework's save and its callbacks. `needs`: a file that a resume reads."""
        save = replace(self._entry(Kind.SAVING, path, _WRITTEN), step=step)
        if self._ranks.first:
            self._newest = replace(save, files=stamps(save.folder, [path]))
        last = self._ranks.if_reachable(self._ranks.arrives_last, f"written/{key}")
        if last and not watch.broken and os.path.exists(os.path.join(path, needs)):
            self._job.report(replace(save, files=stamps(save.folder, [path]), source=source))

    def callbacks_done(
        self, path: str, key: str, source: dict[str, Any]
    ) -> tuple[str, dict[str, Any]] | None:
        """On every rank, after `written`. The last one gets rank 0's `path` and the source for `saved`."""
        if (written := self._newest) is not None:
            save = self._entry(Kind.SAVED, path, _SAVED)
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

    def _watched(self, step: int | None) -> Entry | None:
        save = self._newest
        if save is None or save.kind is not Kind.SAVED or save.serial + 1 >= self._serial(_FLUSHED):
            return None
        return save if step is None or step <= (save.step or 0) + 1 else None

    def cannot_resume(self, reason: str) -> None:
        start = self._start
        self._job.report(replace(start, serial=self._serial(_SAVED), step=None, reason=reason))

    def finished(self, step: int, result: dict[str, Any] | None = None) -> None:
        if self._ranks.first:
            end = self._entry(Kind.FINISHED, self._start.folder, _FINISHED)
            self._job.report(replace(end, step=step, source=result or {}, reason=DIVERGED * watch.broken))
            atexit.register(_release, self._job, self._start.training, self._folders)

    def left(self) -> None:
        """For a loop, which may be continued: it counts as ended once another training begins."""
        if self._ranks.first:
            self._job.releaser.left(self._start)

    def _serial(self, offset: int) -> int:
        """Serials count from rank 0's clock, so they are in order whichever host reports."""
        return self._start.serial + _SERIALS * self._saves + offset

    def _entry(self, kind: Kind, path: str, offset: int) -> Entry:
        start, folder = self._start, os.path.dirname(path)
        self._folders.add(folder)
        return self._job.entry(
            kind,
            serial=self._serial(offset),
            training=start.training,
            framework=start.framework,
            folder=folder,
            path=path,
        )

    def _decide(self, start: Entry, requested: Callable[[], str | None]) -> tuple[Entry, Entry | None]:
        attempt("finding unrecorded checkpoints", adopt_folder, self._job, start.folder)
        job, entries = self._job, self._job.entries()
        if not self._ranks.first:  # it decides alone, and rank 0 may be ahead with its own claim
            entries = [item for item in entries if item.at < job.at] + job.starts
        training, self.changed, self.lost, tied = claim(job, entries, start, first=self._ranks.first)
        if tied and job.settings.protect and job.settings.automatic:
            refusal = job.entry(Kind.LOST, path=start.folder, reason="ambiguous")
            job.report(refusal)
            return start, refusal
        if not training:
            start = replace(start, repeat=start.signature == SEARCH)  # no snapshots or resume record
            return replace(start, training=start.name.removesuffix("-started"), path=requested() or ""), None
        end, again = end_entry(entries, training), newest(entries, Kind.RELEASED, training) is not None
        start = replace(start, training=training, repeat=end is not None, step=end.step if end else None)
        start = replace(start, again=again, source=end.source if end else {})
        for item in complete_saves([item for item in entries if item.training == training]):
            job.saved(item)
            entries = [*entries, item]
        rules = Rules(finite_only=job.settings.stop_on_nan, newest_only=job.settings.protect and not end)
        rejected = {item.save for item in of_kind(entries, Kind.REJECTED, training)}
        saves = [item for item in of_kind(entries, Kind.SAVED, training) if item.name not in rejected]
        flushed = (item for item in saves if item.reason == FLUSHED)
        self._suspects = [item for item in flushed if 0 < self._retry.suspect_step <= (item.step or 0)]
        saves = [item for item in saves if item not in self._suspects]
        save, wanted = resume_point(entries, saves, rules, self._usable)
        if save is None and wanted is not None and rules.newest_only:
            save = job.refusal(Kind.LOST, wanted)
        begun = [item.path for item in unfinished(entries) if item.training == training]
        for place in (
            filter(os.path.exists, begun) if self._ranks.first and not job.settings.automatic else ()
        ):
            note(f"moved the incomplete {place} to {job.protection.set_aside(place)}")
        path = requested() or ""
        suspect = os.path.abspath(path) in {*begun, *(item.path for item in self._suspects)}
        if path and (
            suspect or not os.path.exists(path)
        ):  # the program had found that one, or now expects one
            path = of_kind(entries, Kind.STARTED, training)[0].path
        return replace(start, path=path), save

    def _usable(self, save: Entry, tier: Tier) -> bool:
        job, present = self._job, "://" in save.path or os.path.exists(save.path)
        if tier is Tier.DISK:
            return present and not damaged(save)
        protected = job.settings.protect and bool(save.files)
        restored = protected and job.protection.restore(save, link=True, set_aside=self._ranks.first)
        return restored or (present and not damaged(save, exact=False))


def _release(job: Job, training: str, folders: set[str]) -> None:
    """The agent cleans up when the run completes, but cannot see into a container's own mounts."""
    if not (hasattr(sys, "last_value") or watch.broken or os.path.isdir(os.environ["CIUIC_RUN_DIR"])):
        job.protection.release(training, folders)


def _without_rank_files(files: dict[str, list[int]]) -> dict[str, list[int]]:
    """Other ranks may still be writing theirs."""
    return {name: value for name, value in files.items() if not OF_ONE_RANK.search(name)}
