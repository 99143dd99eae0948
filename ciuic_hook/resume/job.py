"""This process's view of the run: its entries, its settings and the other ranks."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import Any, NoReturn

from ciuic_hook._runtime.numerics import watch
from ciuic_hook.log import _exit_now, note
from ciuic_hook.record import DIRECTORY_VARIABLE
from ciuic_hook.resume import entries
from ciuic_hook.resume.entries import Entry, EntryReader, Kind, Settings, _doubt, _trusted
from ciuic_hook.resume.protection import Protection
from ciuic_progress import ExitCode


class Job:
    """One per process; see `current_job`."""

    def __init__(self, mailbox: str, settings: Settings) -> None:
        self.settings = settings
        self.at = (int(os.environ["CIUIC_ATTEMPT"]), int(os.environ["CIUIC_GENERATION"]))
        self.launch = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        self.protection = Protection(os.environ["CIUIC_RUN_DIR"], self.at)
        self.trainings = 0  # begun by Trainer or Lightning in this process
        self.starts: list[Entry] = []  # theirs
        self.depth = 0  # of those that have not returned
        self.mailbox = mailbox
        self._reader = EntryReader(mailbox)
        self._unprotected = False

    def entries(self) -> list[Entry]:
        return self._reader.read()

    def entry(self, kind: Kind, **facts: Any) -> Entry:
        return Entry(kind=kind, attempt=self.at[0], generation=self.at[1], **facts)

    def report(self, entry: Entry) -> None:
        entries.write_entry(self.mailbox, entry)

    def saved(self, save: Entry) -> None:
        """Protect a complete checkpoint in place of the one before, and report it."""
        but = [save.name]
        if watch.broken:  # the last finite one stays protected too
            but += [item.name for item in _trusted(self.entries(), save.training)[-1:]]
            self.report(_doubt(save))
        if self.settings.protect and save.files:
            try:
                self.protection.keep(save, link=True)
            except OSError as error:  # the agent tries a copy, and reports if that fails too
                if not self._unprotected:
                    note(f"cannot link {save.path}: {error}")
                self._unprotected = True
            else:
                folders = [item.folder for item in self.entries() if item.training == save.training]
                # First, so that what the newest entry names always exists.
                self.report(replace(save, kept=self.protection.kept_path(save)))
                self.protection.release(save.training, [save.folder, *folders], but)
                return
        self.report(save)

    def stop_if_saved(self, framework: str) -> None:
        """The hook has failed to resume: starting over is worse than stopping."""
        saves = [item for item in self.entries() if item.framework == framework and item.at < self.at]
        save = entries.newest(saves, Kind.SAVED)
        if save is not None and self.settings.protect and self.settings.automatic:
            stop(self.refusal(Kind.BEHIND, save))

    def refusal(self, kind: Kind, save: Entry) -> Entry:
        """Report why training must not go on."""
        kept = self.protection.kept_path(save)
        found = replace(self.entry(kind), training=save.training, path=save.path, step=save.step, kept=kept)
        self.report(found)
        return found


def stop(refusal: Entry) -> NoReturn:
    """End the process at once: the program's `finally` blocks might save."""
    why = "is damaged or gone" if refusal.kind is Kind.LOST else "was not loaded"
    text = f"stopping before anything is overwritten: the run's newest checkpoint {refusal.path} {why}"
    _exit_now(ExitCode.REFUSED, text)


@cache
def current_job() -> Job | None:
    """None if no agent on this node takes reports."""
    node = os.environ.get("CIUIC_NODE") or os.environ.get("SLURMD_NODENAME", "")
    mailbox = entries.mailbox(os.path.dirname(os.environ.get(DIRECTORY_VARIABLE, "")), node)
    try:
        with open(os.path.join(mailbox, entries.SETTINGS), encoding="utf-8") as file:
            return Job(mailbox, Settings(**json.load(file)))
    except FileNotFoundError:
        return None


class Ranks:
    """The ranks of one training. They talk through torch's key-value store, so no collective is added."""

    def __init__(self, rank: int, size: int, prefix: str) -> None:
        self.first = rank == 0
        self._size = size
        self._prefix = f"ciuic/{prefix}/"
        distributed = sys.modules.get("torch.distributed")
        self._store: Any = None
        if size > 1 and distributed and distributed.is_available() and distributed.is_initialized():
            self._store = distributed.distributed_c10d._get_default_store()  # noqa: SLF001

    @property
    def decides(self) -> bool:
        """Whether this rank cannot wait for another's decision."""
        return self.first or self._store is None

    def publish(self, key: str, value: object) -> None:
        if self._store is not None:
            self._store.set(self._prefix + key, json.dumps(value))

    def receive(self, key: str, seconds: float) -> Any:
        self._store.wait([self._prefix + key], timedelta(seconds=seconds))
        return json.loads(self._store.get(self._prefix + key))

    def arrives_last(self, key: str) -> bool:
        """True on exactly one rank, once all have called it. Never waits."""
        if self._store is None:
            return self.first
        return bool(self._store.add(self._prefix + key, 1) == self._size)
