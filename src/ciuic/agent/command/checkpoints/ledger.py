"""The entries about a custom script's checkpoints in the run directory, and a node's copy for the hook."""

import contextlib
import hmac
import json
import os
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path

from ciuic.agent.workers.progress_records import make_page_directory, page_directory
from ciuic.config import RunConfig
from ciuic.formats.checkpoints.resume import check_from, record_check, record_resume
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.formats.run_key import run_key
from ciuic.messages import Message, restore_codes
from ciuic.system import files, nfs
from ciuic_hook.shared import atomic
from ciuic_hook.shared.saves import ledger as entries
from ciuic_hook.shared.saves.fallback import discard_entries, store_entries, unrecorded
from ciuic_hook.shared.saves.ledger import (
    EntryReader,
    Kind,
    LedgerEntry,
    Settings,
    avoided_saves,
    by_training,
    indexed,
)
from ciuic_hook.shared.training.agreement import SECRET
from ciuic_hook.shared.training.trials import MAY_DIVERGE

_BEFORE_EXIT = {Kind.BEHIND, Kind.CHECKED, Kind.REJECTED}


def _outdated_by(added: list[LedgerEntry], read: Callable[[], list[LedgerEntry]]) -> list[LedgerEntry]:
    trainings = {item.training for item in added if item.kind in {Kind.SAVING, Kind.SAVED, Kind.RELEASED}}
    found = indexed(read() if trainings else ())
    return found.released + entries.outdated([item for item in found if item.training in trainings])


def named_paths(run: RunDir, config: RunConfig) -> list[str]:
    """The working directory, and whatever the pattern and the command's words would name as paths."""
    job, fixed = config.job, re.split(r"[*?\[]", config.checkpoint.foreign_glob)[0]
    named = ["", fixed.rpartition("/")[0], *(word.rpartition("=")[2] for word in job.command)]
    return [os.path.normpath(Path(job.workdir or run.path, path)) for path in named]


class Ledger:
    """The checkpoint entries in the run directory. Each is written atomically; an instance is for one thread."""

    def __init__(self, run: RunDir) -> None:
        self._run, self._directory = run, run.saves
        self._reader = EntryReader(str(run.saves), nfs.open_shared)
        self._listed: list[LedgerEntry] | None = None

    def read(self) -> list[LedgerEntry]:
        if self._listed is not None:
            return self._listed
        return self._reader.shared() if self._exists() else []

    def _poll(self) -> list[LedgerEntry]:
        return self._reader._poll() if self._exists() else []  # noqa: SLF001

    def _exists(self) -> bool:
        return nfs.revalidate(self._directory) or nfs.exists(self._directory)

    @contextlib.contextmanager
    def listed_once(self) -> Iterator[None]:
        """Until the first change through this object, reading costs no further request."""
        self._listed = self._poll()
        try:
            yield
        finally:
            self._listed = None

    def add(self, entry: LedgerEntry) -> None:
        try:
            self._write(entry)
        except OSError:
            if entry.kind not in {Kind.SAVED, Kind.DOUBTED} or not self._store([entry]):
                raise
        else:
            self.prune_after([entry])

    def _store(self, own: list[LedgerEntry]) -> bool:
        """Keep entries of one training outside the ledger, for `_adopt`."""
        start = entries.of_kind(self.read(), Kind.STARTED, own[0].training)[:1]
        return store_entries(str(self._run.path), start + own)

    def _unrecorded(self, config: RunConfig) -> list[LedgerEntry]:
        return unrecorded(str(self._run.path), self._folders(config), self.read())

    def adopt(self, config: RunConfig, *, completed: bool = False) -> None:
        """While no process of the job runs: record what only the stores have. `completed`: then remove it there."""
        for entry in (found := self._unrecorded(config)):
            self._write(entry)
        self.prune_after(found)
        if completed:
            discard_entries(str(self._run.path), self._folders(config))

    def _folders(self, config: RunConfig) -> set[str]:
        """A folder that is missing on NFS is not looked up. Its parent may still hold the store beside it."""
        folders = {*(item.folder for item in self.read()), *named_paths(self._run, config)}
        listings = nfs.Listings()
        nearest = (str(Path(folder).parent) if listings.lack(folder) else folder for folder in folders)
        return {folder for folder in nearest if not listings.lack(folder)}

    def _write(self, entry: LedgerEntry) -> None:
        self._listed = None
        nfs.make_directory(self._directory)
        files.replace_file(self._path(entry), json.dumps(asdict(entry)).encode())

    def prune_after(self, added: list[LedgerEntry]) -> None:
        for item in _outdated_by(added, self.read):
            self._remove(item)

    def _remove(self, entry: LedgerEntry) -> None:
        self._listed = None
        self._path(entry).unlink(missing_ok=True)
        if entry.kind is Kind.DOUBTED:  # or a doubt that was cleared would be adopted
            discard_entries(str(self._run.path), [entry.folder], entry)

    def _path(self, entry: LedgerEntry) -> Path:
        return Path(entries.entry_path(str(self._directory), entry.name))


class SharedMemoryLedger:
    """A node's copy of the ledger in shared memory, which a hook in a container sees without a bind mount."""

    def __init__(
        self, run: RunDir, attempt: int, config: RunConfig, node: str, snapshot_socket: str = ""
    ) -> None:
        self._run, self._attempt, self._config, self._socket = run, attempt, config, snapshot_socket
        self._directory = entries.mailbox(str(page_directory(run, attempt, 1).parent), node)
        self._ledger = Ledger(run)
        self._reader = EntryReader(self._directory)
        self._exchanged: set[str] = set()
        self._filled: list[LedgerEntry] | None = None  # the listings that are dealt with
        self._emptied: list[LedgerEntry] | None = None
        self.remove()  # what a killed agent left

    def fill(self, generation: int, *, periodic: bool = False) -> None:
        """Give the hook the settings and the entries of all nodes."""
        path, checkpoint = Path(self._directory, entries.SETTINGS), self._config.checkpoint
        if not path.exists():
            self._exchanged.clear()
            self._filled = None
            make_page_directory(self._run, self._attempt, generation)
            path.parent.mkdir(exist_ok=True)
            secret = hmac.digest(run_key(self._run), f"ranks/{self._attempt}".encode(), "sha256")
            files.create_file(path.with_name(SECRET), secret, mode=0o600)  # the settings enable the hook
            if self._config.numerics.on_nan != "stop":
                path.with_name(MAY_DIVERGE).touch()
            automatic, pattern = checkpoint.resume == "auto", bool(checkpoint.foreign_glob)
            settings = Settings(
                checkpoint.protect,
                automatic,
                pattern,
                not alerts_only(self._config),
                self._socket,
                checkpoint.memory_interval_steps,
                self._config.monitor.on_loss_spike != "ignore",
                checkpoint.accept_loss,
            )
            atomic.replace_file(str(path), json.dumps(asdict(settings)).encode())
        found = self._ledger._poll() if periodic else self._ledger.read()  # noqa: SLF001
        if periodic and found is self._filled:
            return
        withdrawn = set() if alerts_only(self._config) else avoided_saves(found)
        for name in withdrawn & self._exchanged:
            Path(entries.entry_path(self._directory, name)).unlink(missing_ok=True)
        for entry in found:
            if entry.name not in self._exchanged and entry.name not in withdrawn:
                entries.write_entry(self._directory, entry)
                self._exchanged.add(entry.name)
        self._filled = found

    def empty(self, limit: int | None = None) -> bool:
        """Pass what the hook has reported to the run directory, up to `limit` entries. True if there was anything."""
        found = self._reader._poll()  # noqa: SLF001
        if found is self._emptied:
            return False
        new = [entry for entry in found if entry.name not in self._exchanged]
        batch = new[:limit]
        # The supervisor must have these before it learns of an exit.
        batch += [entry for entry in new[len(batch) :] if entry.kind in _BEFORE_EXIT]
        batch.sort(key=lambda entry: entry.kind is not Kind.BEHIND)  # it explains a check that stops
        for entry in batch:
            self._record_resume(entry)
            self._ledger._write(entry)  # noqa: SLF001
            self._exchanged.add(entry.name)
        self._ledger.prune_after(batch)
        for entry in _outdated_by(batch, lambda: found):
            Path(entries.entry_path(self._directory, entry.name)).unlink(missing_ok=True)
        if batch:
            self._exchanged &= {entry.name for entry in found}
        self._emptied = found if len(batch) == len(new) else None
        return bool(batch)

    def remove(self) -> None:
        """What was not relayed is kept for a later start."""
        with contextlib.suppress(OSError):
            found = self._reader.read()
            done = self._exchanged | {item.name for item in (*self._ledger.read(), *entries.outdated(found))}
            for own in by_training(it for it in found if it.training and it.name not in done).values():
                self._ledger._store(own)  # noqa: SLF001
        shutil.rmtree(self._directory, ignore_errors=True)
        with contextlib.suppress(OSError):
            Path(self._directory).parent.rmdir()

    def _record_resume(self, entry: LedgerEntry) -> None:
        """A generation resumes where its first unfinished training does."""
        if entry.kind is Kind.CHECKED and (check := check_from(entry.source)):
            record_check(self._run, *entry.at, check)
        if entry.kind is Kind.STARTED and entry.step is not None and not entry.repeat:
            source = restore_codes(entry.source)
            fallback = (
                Message(source["code"], **source["args"]) if "code" in source else source.get("problem", "")
            )
            known = {"tier": source.get("tier", ""), "fallback": fallback} if source else {}
            record_resume(self._run, *entry.at, step=entry.step, path=entry.path, **known)
