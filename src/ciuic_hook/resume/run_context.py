"""This process's view of the run: its entries, its settings and the other ranks."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from typing import Any, NoReturn

from ciuic_hook.runtime.numerics import watch
from ciuic_hook.shared.log import attempt, exit_with_note, note, outlives_run
from ciuic_hook.shared.progress import default_store
from ciuic_hook.shared.record import DIRECTORY_VARIABLE
from ciuic_hook.shared.saves import ledger as entries
from ciuic_hook.shared.saves.access import access_of
from ciuic_hook.shared.saves.fallback import store_entries, unrecorded
from ciuic_hook.shared.saves.ledger import (
    OBJECTIONS,
    EntryReader,
    Kind,
    LedgerEntry,
    Settings,
    doubt_entry,
    trusted_saves,
    written_folders,
)
from ciuic_hook.shared.saves.protection import Protection
from ciuic_hook.shared.saves.releasing import ProcessReleaser
from ciuic_hook.shared.snapshots.client import SOCKET_VARIABLE, TRAINING_VARIABLE
from ciuic_hook.shared.training.agreement import Ranks, load_secret
from ciuic_hook.this_process import before_use
from ciuic_progress import ExitCode

_DURABLE = {Kind.SAVED, Kind.DOUBTED, Kind.FINISHED, Kind.LEFT, Kind.RELEASED}


class RunContext:
    """The run's settings and ledger in this process. `current_context` keeps one instance per generation."""

    def __init__(self, mailbox: str, settings: Settings) -> None:
        self.settings = settings
        self.at = (int(os.environ["CIUIC_ATTEMPT"]), int(os.environ["CIUIC_GENERATION"]))
        self.launch = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        self._run = os.environ["CIUIC_RUN_DIR"]
        self.protection = Protection(self._run, self.at)
        self.trainings = 0  # begun by Trainer or Lightning in this process
        self.starts: list[LedgerEntry] = []  # theirs
        self.depth = 0  # of those that have not returned
        self.mailbox = mailbox
        load_secret(mailbox)
        self._reader = EntryReader(mailbox)
        self._unprotected = False
        self._folders: dict[str, set[str]] = {}  # where each training may have copies
        self._context: dict[
            str, list[LedgerEntry]
        ] = {}  # by training: what is stored with each durable entry
        self.searched: set[str] = set()  # folders, for unrecorded entries
        self.releaser = ProcessReleaser(self.protection, self.report)
        self.on_report: Callable[[LedgerEntry], object] = bool

    def next_ranks(self, rank: int, size: int) -> Ranks:
        """For the next training of this process."""
        self.trainings += 1
        return Ranks(rank, size, f"{self.at}/{self.launch}/{self.trainings}")

    def snapshot_variables(self, training: str) -> dict[str, str]:
        """What a client of the node's snapshot server needs."""
        place = {SOCKET_VARIABLE: self.settings.snapshot_socket, TRAINING_VARIABLE: training}
        return {**place, "CIUIC_GENERATION": str(self.at[1])}

    def entries(self) -> list[LedgerEntry]:
        return self._reader.shared()

    def entry(self, kind: Kind, **facts: Any) -> LedgerEntry:
        return LedgerEntry(kind=kind, attempt=self.at[0], generation=self.at[1], **facts)

    def report(self, entry: LedgerEntry) -> None:
        if outlives_run():
            return
        self.on_report(entry)
        entries.write_entry(self.mailbox, entry)
        if entry.kind in _DURABLE:  # the agent may never relay it
            attempt("storing the record of checkpoints", self._store, entry)

    def _store(self, entry: LedgerEntry) -> None:
        """A training's later saves do not read the entries."""
        training = entry.training
        if entry.kind is not Kind.SAVED or training not in self._context:
            known = self.entries()
            starts = entries.of_kind(known, Kind.STARTED, training)
            found = [replace(item, step=None) for item in self.starts if item.training == training]
            for kind in (Kind.STARTED, Kind.DOUBTED, Kind.FINISHED):
                found += entries.of_kind(known, kind, training)[-1:]
            finite = trusted_saves(known, training)[-1:] if entry.kind is Kind.DOUBTED else []
            self._context[training] = [item for item in (*starts[:1], *found, *finite) if item != entry]
        store_entries(self._run, [*self._context[training], entry])

    def saved(self, save: LedgerEntry, *, _broken: bool | None = None) -> None:
        """Protect a complete checkpoint in place of the one before, and report it."""
        save, but = replace(save, access=access_of(save.folder, save.files)), [save.name]
        if watch.broken if _broken is None else _broken:  # the last finite one stays protected too
            but += [item.name for item in trusted_saves(self.entries(), save.training)[-1:]]
            self.report(doubt_entry(save, resumable=watch.may_diverge()))
        if self.settings.protect and save.files and not outlives_run():
            try:
                self.protection.check_room(save)
                self.protection.keep(save, link=True)
            except OSError as error:  # the agent tries a copy, and reports if that fails too
                if not self._unprotected:
                    note(f"cannot link {save.path}: {error}")
                self._unprotected = True
                self.report(save)
            else:
                # First, so that what the newest entry names always exists.
                self.report(replace(save, kept=self.protection.kept_path(save)))
                self.protection.release(save.training, self._folders_of(save), but)
                self.releaser.release()
            self.protection.give_way(save)
        else:
            self.report(save)

    def _folders_of(self, save: LedgerEntry) -> set[str]:
        """The entries are read only when a training saves in a new folder."""
        if save.folder not in self._folders.get(save.training, ()):
            self._folders[save.training] = {save.folder, *written_folders(self.entries(), save.training)}
        return self._folders[save.training]

    def stop_if_saved(self, framework: str) -> None:
        """The hook has failed to resume: starting over is worse than stopping."""
        saves = [item for item in self.entries() if item.framework == framework and item.at < self.at]
        save = entries.newest(saves, Kind.SAVED)
        if save is not None and self.settings.protect and self.settings.automatic:
            try:
                if (store := default_store()) is not None:
                    store.add("ciuic/probe", 0)
            except RuntimeError:  # its host has died; the next start may well resume
                exit_with_note(
                    ExitCode.FAILED, "torch's store is gone, so the ranks cannot agree on a checkpoint"
                )
            stop(self.refusal(Kind.BEHIND, save))

    def objection(self, start: LedgerEntry, reason: str) -> LedgerEntry:
        """Report why a training must not begin. `reason`: one of OBJECTIONS."""
        self.report(found := self.entry(Kind.LOST, path=start.folder, reason=reason, identity=start.identity))
        return found

    def refusal(self, kind: Kind, save: LedgerEntry) -> LedgerEntry:
        """Report why training must not go on."""
        kept = self.protection.kept_path(save)
        found = replace(self.entry(kind), training=save.training, path=save.path, step=save.step, kept=kept)
        self.report(found)
        return found


def adopt_folder(job: RunContext, folder: str) -> None:
    """Report what earlier starts have stored at a folder that the agent may not know or see."""
    if job.at > (1, 1) and folder not in job.searched:
        job.searched.add(folder)
        for item in unrecorded(os.environ["CIUIC_RUN_DIR"], [folder], job.entries()):
            if item.at < job.at:
                entries.write_entry(job.mailbox, item)


@contextlib.contextmanager
def in_framework(job: RunContext) -> Iterator[None]:
    job.depth += 1
    try:
        with job.releaser.training():
            yield
    finally:
        job.depth -= 1


def stop(refusal: LedgerEntry) -> NoReturn:
    """End the process at once: the program's `finally` blocks might save."""
    why = "is damaged or gone" if refusal.kind is Kind.LOST else "was not loaded"
    text = OBJECTIONS.get(refusal.reason, f"the run's newest checkpoint {{}} {why}").format(refusal.path)
    exit_with_note(ExitCode.REFUSED, f"stopping before anything is overwritten: {text}")


def current_context() -> RunContext | None:
    """None if no agent on this node takes reports."""
    before_use()
    return _from_environment(os.environ.get("CIUIC_GENERATION"))


def report_parking(*, over: bool) -> None:
    if (job := current_context()) is not None:
        job.report(job.entry(Kind.PARKING, serial=int(over)))


@cache
def _from_environment(_generation: str | None) -> RunContext | None:
    node = os.environ.get("CIUIC_NODE") or os.environ.get("SLURMD_NODENAME", "")
    mailbox = entries.mailbox(os.path.dirname(os.environ.get(DIRECTORY_VARIABLE, "")), node)
    try:
        with open(os.path.join(mailbox, entries.SETTINGS), encoding="utf-8") as file:
            return RunContext(mailbox, Settings(**json.load(file)))
    except FileNotFoundError:
        return None
