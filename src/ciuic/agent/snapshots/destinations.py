"""Where a flush puts a snapshot: among the run's checkpoints, or where a custom script keeps its own."""

import contextlib
import shutil
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.snapshots.buffers import Moved
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.blocks import decode_blocks
from ciuic.formats.checkpoints.manifest import Bounds, Manifest, Shard
from ciuic.formats.layout import RunDir, checkpoint_name, parse_checkpoint_name
from ciuic.formats.snapshots.records import FLUSHED, Part
from ciuic.formats.snapshots.wire import Fields, SnapshotError
from ciuic.messages import Message
from ciuic.system import files, nfs
from ciuic_hook.shared.saves.access import access_of, make_folders, make_private, tighten
from ciuic_hook.shared.saves.fallback import unrecorded
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, newest, of_kind, unfinished
from ciuic_hook.shared.saves.protection import Protection, stamps
from ciuic_hook.shared.saves.records import PROTECTED, new_record
from ciuic_hook.shared.saves.space import free_space
from ciuic_hook.shared.snapshots.names import PRIVATE, RECORD, WEIGHTS_ONLY, original_path, record_name

TEMPORARY = ".flush-"
_QUIET_S = 2.0
_SPARE_BYTES = 64 << 20
_EARLY_SERIALS = 16  # the last of those that the hook leaves free between a save and its snapshots


class RunCheckpoint:
    """The built-in trainer's. Files are written to `directory`, and count once they are published."""

    def __init__(self, run: RunDir, found: Manifest) -> None:
        self._run, self.manifest = run, found
        self.name = checkpoint_name(found.step, found.attempt, found.generation)
        self.directory = run.checkpoints / self.name

    @property
    def folder(self) -> Path:
        return self.directory.parent

    def remove_partial(self, before: tuple[int, int]) -> bool:
        """Delete the half-written saves of this run's earlier generations. True if there were any."""
        names = ((path, parse_checkpoint_name(path.name)) for path in self.folder.glob("*"))
        ended = (path for path, name in names if name and name[1:] < before)
        partial = [path for path in ended if not nfs.exists(path / manifest.NAME)]
        for path in partial:
            shutil.rmtree(path, ignore_errors=True)
        return bool(partial)

    def fits_elsewhere(self, size: int) -> bool:  # noqa: ARG002
        return False

    def elsewhere(self) -> "RunCheckpoint":
        return self

    def early(self) -> "RunCheckpoint":
        return self

    def saved_step(self, before: tuple[int, int]) -> int:
        """Of the newest checkpoint on disk; -1 without one."""
        on_disk = manifest.candidates(
            self._run, before=before, bounds=Bounds(), deep=False, skipped=lambda _: None
        )
        return next((checkpoint.step for checkpoint in on_disk), -1)

    def path_of(self, file: str) -> Path:
        return self.directory / file

    def prepare(self, moved: Moved) -> None:
        """The trainer may have begun to save the same step. Wait for as long as that advances."""
        seen, directory = -1, self.directory
        while nfs.exists(directory) and not nfs.exists(directory / manifest.NAME):
            size = sum(path.stat().st_size for path in directory.glob("[!.]*"))
            if size == seen:
                break
            moved(1)
            seen = size
            time.sleep(_QUIET_S)
        nfs.make_directory(self._run.checkpoints)
        nfs.make_directory(directory)

    def publish(self, written: Fields) -> None:
        shards = tuple(
            Shard(**{**written[file], "blocks": decode_blocks(written[file]["blocks"])})
            for file in sorted(written)
        )
        for leftover in self.directory.glob(f"{TEMPORARY}*"):
            leftover.unlink(missing_ok=True)
        files.sync_directory(self._run.checkpoints)
        facts = {**self.manifest.facts, FLUSHED: True}
        manifest.publish(self.directory, replace(self.manifest, shards=shards, facts=facts))

    def clean_up(self) -> None:
        if not nfs.exists(self.directory / manifest.NAME):
            shutil.rmtree(self.directory, ignore_errors=True)


class ProgramCheckpoint(RunCheckpoint):
    """A flush's destination for a custom script. It is written under a hidden name, and renamed when complete."""

    def __init__(self, run: RunDir, found: Manifest) -> None:
        super().__init__(run, found)
        self._path = Path(found.facts["path"])
        self.directory = self._path.with_name(f".ciuic-flush-{run.run_id}-{self.name}")
        self.name = str(self._path)

    def remove_partial(self, before: tuple[int, int]) -> bool:
        """Only those of `keep`, which ciuic has written."""
        own = [item for item in unfinished(self._entries()) if item.at < before and item.framework == "loop"]
        for item in own:
            shutil.rmtree(item.path, ignore_errors=True)
        return bool(own)

    def _entries(self) -> list[LedgerEntry]:
        """With the saves that a full run directory could not record."""
        known = Ledger(self._run).read()
        return sorted(
            [*known, *unrecorded(str(self._run.path), [str(self.folder)], known)], key=lambda it: it.name
        )

    def fits_elsewhere(self, size: int) -> bool:
        """The run directory must keep room for the run's records, and for whatever else is on its disk."""
        return free_space(str(self._run.path)) >= size + max(size // 2, _SPARE_BYTES)

    def elsewhere(self) -> "ProgramCheckpoint":
        """As its own protected copy: private, and removed once the program has saved again."""
        found, store = self.manifest, self._run.path / PROTECTED
        make_private(str(store))
        name = LedgerEntry(Kind.SAVED, found.attempt, found.generation, found.facts["serial"]).name
        path = store / "kept" / found.facts["training"] / name / self._path.name
        place = {"path": str(path), "anchor": str(store), "inode": store.stat().st_ino}
        return ProgramCheckpoint(self._run, replace(found, facts={**found.facts, **place}))

    def early(self) -> "ProgramCheckpoint":
        """An entry is read only once, so the snapshot's serial stays free for a flush that follows before a save."""
        found, own = self.manifest, self.manifest.facts["serial"]
        saves = of_kind(self._entries(), Kind.SAVED, found.facts["training"])
        serial = max([own - _EARLY_SERIALS, *(it.serial + 1 for it in saves if it.serial < own)])
        return ProgramCheckpoint(self._run, replace(found, facts={**found.facts, "serial": serial}))

    def saved_step(self, before: tuple[int, int]) -> int:  # noqa: ARG002
        entries, training = self._entries(), self.manifest.facts["training"]
        if newest(entries, Kind.RELEASED, training):  # the program does not want its checkpoints
            return self.manifest.step
        save = newest(entries, Kind.SAVED, training)
        if save is None or save.step is None:
            return -1
        beside = WEIGHTS_ONLY in save.source and str(self._path) != save.path
        return save.step - 1 if beside else save.step  # the snapshot of that step has the optimizer too

    def path_of(self, file: str) -> Path:
        path = original_path(file, self.manifest.facts)
        self._create()
        target = self.directory / (RECORD if path.startswith(PRIVATE) else "checkpoint") / path
        nfs.make_directory(target.parent, parents=True)
        return target

    def prepare(self, moved: Moved) -> None:  # noqa: ARG002
        self._create()

    def _create(self) -> None:
        """Private, since the program's own save may be stricter than the agent's umask."""
        self._check_visible()
        if not self._path.parent.is_dir():
            save = newest(Ledger(self._run).read(), Kind.SAVED, self.manifest.facts["training"])
            if save is not None:
                make_folders(str(self._path.parent), save.access)
        make_private(str(self.directory))

    def publish(self, written: Fields) -> None:  # noqa: ARG002
        found, folder = self.manifest, self._path.parent
        at, facts = (found.attempt, found.generation), found.facts
        for leftover in self.directory.rglob(f"{TEMPORARY}*"):
            leftover.unlink(missing_ok=True)
        if nfs.exists(self._path) and all(item.path != str(self._path) for item in self._entries()):
            self._path = self._path.with_name(
                f"ciuic-{self._path.name.removeprefix('ciuic-')}"
            )  # not this run's
            self.name = str(self._path)
        if nfs.exists(self._path):
            Protection(str(self._run.path), at).set_aside(str(self._path))
        tighten(str(self.directory / "checkpoint"))
        (self.directory / "checkpoint").rename(self._path)
        files.sync_directory(folder)
        known = {name: facts[name] for name in ("serial", "training", "framework")}
        known["path"] = str(self._path)
        known["source"] = {RECORD: (record := record_name(*at, facts["serial"]))}
        with contextlib.suppress(OSError):  # the resume is then not checked
            target = new_record(str(self._run.path), str(folder), facts["training"], record, prune=False)
            shutil.rmtree(target, ignore_errors=True)
            shutil.move(self.directory / RECORD, target)
        save = LedgerEntry(Kind.SAVED, *at, folder=str(folder), step=found.step, reason=FLUSHED, **known)
        found_files = stamps(save.folder, [save.path])
        Ledger(self._run).add(replace(save, files=found_files, access=access_of(save.folder, found_files)))

    def clean_up(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)

    def _check_visible(self) -> None:
        """In a container, or on a node's own disk, the same path may be another directory."""
        folder, inode = Path(self.manifest.facts["anchor"]), self.manifest.facts["inode"]
        if not folder.is_dir() or folder.stat().st_ino != inode:
            raise SnapshotError(Message("snapshot_program.invisible", path=folder))


def destination_of(run: RunDir, found: Manifest) -> RunCheckpoint:
    return (ProgramCheckpoint if "training" in found.facts else RunCheckpoint)(run, found)


def free_bytes(path: Path) -> int:
    """On the file system of its nearest parent that exists."""
    return shutil.disk_usage(next(item for item in (path, *path.parents) if item.is_dir())).free


def last_taken(parts: Iterable[Part]) -> Manifest | None:
    """It tells which of a script's trainings was running."""
    manifests = (part.manifest for part in parts)
    return max(
        manifests, key=lambda item: (item.attempt, item.generation, item.facts.get("serial", 0)), default=None
    )
