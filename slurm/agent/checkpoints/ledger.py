"""The entries about a custom script's checkpoints in the run directory, and a node's copy for the hook."""

import contextlib
import json
import shutil
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from ciuic_hook.resume import entries
from ciuic_hook.resume.entries import Entry, EntryReader, Kind, Settings
from contract import _nfs, files
from contract.config import RunConfig
from contract.layout import RunDir
from contract.messages import Message, restore_codes, with_codes
from contract.protocol._non_finite import alerts_only
from slurm.agent.workers.progress_records import make_page_directory, page_directory


class Ledger:
    """For one thread."""

    def __init__(self, run: RunDir) -> None:
        self._directory = run.saves
        self._reader = EntryReader(str(run.saves), _nfs.open_shared)
        self._listed: list[Entry] | None = None

    def read(self) -> list[Entry]:
        if self._listed is not None:
            return list(self._listed)
        return self._reader.read() if _nfs.exists(self._directory) else []

    @contextlib.contextmanager
    def _listed_once(self) -> Iterator[None]:
        """Until the first change through this object, reading costs no further request."""
        self._listed = self.read()
        try:
            yield
        finally:
            self._listed = None

    def add(self, entry: Entry) -> None:
        self._listed = None
        self._directory.mkdir(exist_ok=True)
        files.replace_file(self._path(entry), json.dumps(asdict(entry)).encode())
        for item in entries.outdated(self.read()) if entry.kind in {Kind.SAVING, Kind.SAVED} else ():
            self._remove(item)

    def _remove(self, entry: Entry) -> None:
        self._listed = None
        self._path(entry).unlink(missing_ok=True)

    def _path(self, entry: Entry) -> Path:
        return Path(entries.entry_path(str(self._directory), entry.name))


class Mailbox:
    """The copy in shared memory, which a container sees without a bind mount."""

    def __init__(
        self, run: RunDir, attempt: int, config: RunConfig, node: str, snapshot_socket: str = ""
    ) -> None:
        self._run, self._attempt, self._config, self._socket = run, attempt, config, snapshot_socket
        self._directory = entries.mailbox(str(page_directory(run, attempt, 1).parent), node)
        self._ledger = Ledger(run)
        self._reader = EntryReader(self._directory)
        self._exchanged: set[str] = set()
        self.remove()  # what a killed agent left

    def fill(self, generation: int) -> None:
        """Give the hook the settings and the entries of all nodes."""
        path, checkpoint = Path(self._directory, entries.SETTINGS), self._config.checkpoint
        if not path.exists():
            self._exchanged.clear()
            make_page_directory(self._run, self._attempt, generation)
            path.parent.mkdir(exist_ok=True)
            automatic, pattern = checkpoint.resume == "auto", bool(checkpoint.foreign_glob)
            settings = Settings(
                checkpoint.protect,
                automatic,
                pattern,
                not alerts_only(self._config),
                self._socket,
                checkpoint.memory_interval_steps,
            )
            entries.write_json(str(path), asdict(settings))
        found = self._ledger.read()
        withdrawn = {
            item.save for item in found if item.kind is Kind.DOUBTED and not alerts_only(self._config)
        }
        for name in withdrawn & self._exchanged:
            Path(entries.entry_path(self._directory, name)).unlink(missing_ok=True)
        for entry in found:
            if entry.name not in self._exchanged and entry.name not in withdrawn:
                entries.write_entry(self._directory, entry)
                self._exchanged.add(entry.name)

    def empty(self) -> bool:
        """Pass what the hook has reported to the run directory. True if there was anything."""
        if entries.entry_names(self._directory) <= self._exchanged:
            return False
        found = self._reader.read()
        for entry in found:
            if entry.name not in self._exchanged:
                self._record_resume(entry)
                self._ledger.add(entry)
                self._exchanged.add(entry.name)
        for entry in entries.outdated(found):
            Path(entries.entry_path(self._directory, entry.name)).unlink(missing_ok=True)
        self._exchanged &= {entry.name for entry in found}
        return True

    def remove(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        with contextlib.suppress(OSError):
            Path(self._directory).parent.rmdir()

    def _record_resume(self, entry: Entry) -> None:
        """A generation resumes where its first unfinished training does."""
        if entry.kind is Kind.STARTED and entry.step is not None and not entry.repeat:
            path = self._run.attempt(entry.attempt).resume(entry.generation)
            source = restore_codes(entry.source)
            fallback = (
                Message(source["code"], **source["args"]) if "code" in source else source.get("problem", "")
            )
            known = with_codes({"tier": source.get("tier", ""), "fallback": fallback}) if source else {}
            files.create_json(path, {"version": 1, "step": entry.step, "path": entry.path, **known})
