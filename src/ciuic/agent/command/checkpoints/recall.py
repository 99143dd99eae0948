"""Brings a custom script's checkpoint back from the mirror or the backup. Nothing in a store is trusted."""

import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from ciuic.agent.command.checkpoints.ledger import Ledger, named_paths
from ciuic.config import RunConfig
from ciuic.formats.checkpoints.manifest import Manifest, ManifestError
from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import has_id
from ciuic.messages import Message, join
from ciuic.replicas import target
from ciuic.replicas.fetch import _aside, _manifest, right, stage_shard
from ciuic.replicas.rate_limit import Pace
from ciuic.replicas.report import read_report
from ciuic.replicas.saves import Fact, age, command_digest, copies_in, copy_name, counts, origin_of
from ciuic.replicas.store import Store, StoreError, Trouble
from ciuic.system import files
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.access import access_of, make_folders, make_private, restore_access
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, newest, of_kind, trusted_saves
from ciuic_hook.shared.saves.protection import Protection, damaged, stamps

_EARLIER_RUNS = 20  # of the same name, that a first start looks at


class ScriptReplicaRestore:
    """Restores a checkpoint from a replica for one start. No file is replaced before all have been verified.

    `restored_from`: the replica that was fetched. `refusal`: why the job must not start.
    """

    def __init__(
        self, run: RunDir, config: RunConfig, protection: Protection, tell: Callable[[str], None]
    ) -> None:
        self._run, self._config, self._protection, self._tell = run, config, protection, tell
        self._ledger, self._kinds = Ledger(run), target.wanted(config)
        self._entries = self._ledger.read() if self._kinds else []
        self._problems: list[str] = []
        self._silent: set[str] = set()  # stores that would not answer for an older copy either
        self._earlier: list[Fact] = []
        self.restored_from = self.refusal = ""
        self.remains: list[Path] = []  # of damaged checkpoints, which a program might take for its newest

    def take_over(self) -> None:
        """In a run without a checkpoint: record the newest copy of the run that it continues."""
        named = self._config.checkpoint.from_run
        if not self._kinds or newest(self._entries, Kind.SAVED) or newest(self._entries, Kind.RELEASED):
            return
        if named and named != "none":
            for store, pace, name in self._copies(named):
                if save := self._fetch(named, store, pace, name):
                    self.adopt(save)
                    return
            self.refusal = Message("copies.not_taken", origin=named, why=self._why(), run=self._run.run_id)
        elif not named and not any(self._run.attempts.glob("*/go-g*.json")):
            self._look_for_lost_run()

    def replace_lost(self, wanted: LedgerEntry, local: LedgerEntry | None) -> LedgerEntry | None:
        """What to resume from, given the newest checkpoint and what the protector found in its place."""
        if not self._kinds or not damaged(wanted) or (local is wanted and self._protection.intact(wanted)):
            return local
        made = [self._has_copied(kind) for kind in self._kinds]
        if set(made) == {False}:  # it may exist in a container only
            return local
        touched = local is wanted and not damaged(wanted, exact=False)  # only its own copy is better
        whole = [item for item in trusted_saves(self._entries, wanted.training) if not damaged(item)]
        for store, pace, name in self._copies(own := unique_name(self._run.path)):
            if not counts(name, self._entries, wanted) or (touched and name != copy_name(wanted)):
                continue
            if whole and age(name) <= age(copy_name(whole[-1])):
                return self._in_place_of(wanted, whole[-1])
            if save := self._fetch(own, store, pace, name, wanted.training):
                same = name == copy_name(wanted) and save.folder == wanted.folder
                return wanted if same else self._in_place_of(wanted, save)
        why = Message("copies.not_restored", path=wanted.path, why=self._why())
        self._tell(why)
        needed = not touched and not newest(self._entries, Kind.FINISHED, wanted.training)
        if needed and self._config.checkpoint.protect and any(made):
            self.refusal = join([why, Message("resume.lost_advice", run=self._run.run_id)])
        return local

    def _has_copied(self, kind: target.Kind) -> bool | None:
        """None: unknown."""
        try:
            report = read_report(self._run, kind)
        except ValueError:
            return None
        return None if report is None or (report.sending and not report.newest) else bool(report.newest)

    def _in_place_of(self, lost: LedgerEntry, save: LedgerEntry) -> LedgerEntry:
        """Record it as the newest, so that the hook and the supervisor choose it too."""
        save = replace(
            save, attempt=lost.attempt, generation=lost.generation, serial=lost.serial + 1, kept=""
        )
        self._ledger.add(save)
        broken = [item for item in of_kind(self._entries, Kind.SAVED, lost.training) if damaged(item)]
        later = [item for item in broken if item is broken[-1] or (item.step or 0) > (save.step or 0)]
        self.remains = [Path(item.folder, Path(name).parts[0]) for item in later for name in item.files]
        if save.files != lost.files:
            self._tell(Message("copies.older", lost=lost.path, path=save.path))
        return save

    def adopt(self, save: LedgerEntry) -> None:
        """Attempt 0 sorts before everything that this run records."""
        for serial, fact in enumerate(item for item in self._earlier if item.kind != "saved"):
            self._ledger.add(replace(_entry(fact), serial=serial, path=""))
        self._ledger.add(replace(save, serial=len(self._earlier)))

    def _look_for_lost_run(self) -> None:
        """The same command may be meant to start over, so its user decides."""
        own = self._run.run_id
        alike = re.compile(
            re.escape(own if has_id(self._run) else self._config.run.name) + r"-\d{8}t\d{6}-\w+"
        )
        for kind in self._kinds:
            try:
                runs = target.open_store(self._config, kind, own, os.environ)._runs()  # noqa: SLF001
                for run in sorted(filter(alike.fullmatch, runs), reverse=True)[:_EARLIER_RUNS]:
                    store = target.open_store(self._config, kind, run, os.environ)
                    name = next(filter(store.manifest, copies_in(store)), "")
                    origin = origin_of(_manifest(store, name)[0]) if name else None
                    if origin and origin.command == command_digest(self._run, self._config):
                        reused = has_id(self._run) and unique_name(origin.directory) != run
                        if reused or not os.path.isdir(origin.directory):  # noqa: PTH112 - never raises
                            self.refusal = Message("copies.lost_run", origin=run, where=store.where, run=own)
                        break
            except (StoreError, ManifestError) as error:
                self._tell(Message("copies.not_asked", error=error))

    def _copies(self, run_id: str) -> list[tuple[Store, Pace, str]]:
        """The newest first; of equals, the nearest."""
        found = []
        for kind in self._kinds:
            rate = target.settings_of(self._config, kind).bandwidth_mb_s * 1e6
            pace = Pace(rate, clock=time.monotonic, wait=time.sleep)
            try:
                store = target.open_store(self._config, kind, run_id, os.environ)
                found += [(store, pace, name) for name in copies_in(store)]
            except StoreError as error:
                self._problems.append(error.args[0])
        return sorted(found, key=lambda item: age(item[2]), reverse=True)

    def _fetch(
        self, run_id: str, store: Store, pace: Pace, name: str, training: str = ""
    ) -> LedgerEntry | None:
        """No file is replaced before all have been verified."""
        if store.where in self._silent:
            return None
        try:
            manifest = _manifest(store, name)[0]
            origin = origin_of(manifest)
            if manifest.run != run_id:
                raise ManifestError(
                    Message("storage.other_run", where=store.where, name=name, run=manifest.run)
                )
            if training not in {"", origin.save.training}:
                return None
            inside = Path(origin.save.path).relative_to(origin.save.folder)
            if ".." in inside.parts:
                raise ManifestError(Message("manifest.shard_outside", path=repr(origin.save.path)))
            folder = Path(os.path.normpath(origin.save.folder.replace(run_id, unique_name(self._run.path))))
            if not self._may_write(folder, manifest):
                folder = self._run.path / "restored" / name
                make_private(str(folder.parent))
            self._download(store, pace, folder / ".ciuic-fetch" / name, manifest, origin.changed)
        except (StoreError, ValueError, OSError, OverflowError) as error:
            if isinstance(error, StoreError) and error.trouble not in {Trouble.CORRUPT, Trouble.MISSING}:
                self._silent.add(store.where)
            self._problems.append(f"{name}: {error}")
            return None
        self._earlier = origin.earlier
        self.restored_from = f"{store.where.rstrip('/')}/{name}"
        self._tell(Message("copies.restored", path=str(folder / inside), source=self.restored_from))
        found = stamps(str(folder), [str(folder / shard.path) for shard in manifest.shards])
        save = replace(_entry(origin.save), kind=Kind.SAVED, files=found, reason="")
        return replace(
            save, folder=str(folder), path=str(folder / inside), access=access_of(str(folder), found)
        )

    def _may_write(self, folder: Path, manifest: Manifest) -> bool:
        """Only in sight below a directory that this run names, and over no file but its own checkpoints'."""
        saves = of_kind(self._entries, Kind.SAVED)
        own = {Path(save.folder, name) for save in saves for name in save.files}
        roots = [root for root in self._roots(saves) if root.name and folder.is_relative_to(root)]
        for shard in manifest.shards:
            path = folder / shard.path
            visible = any(not str(path.relative_to(root)).startswith(".") for root in roots)
            if path not in own and not (visible and (not os.path.lexists(path) or right(path, shard))):
                return False
        return True

    def _roots(self, saves: list[LedgerEntry]) -> Iterator[Path]:
        yield from map(Path, named_paths(self._run, self._config))
        for save in saves:
            yield Path(os.path.normpath(Path(self._config.job.workdir or self._run.path, save.folder)))

    def _download(
        self, store: Store, pace: Pace, staging: Path, manifest: Manifest, changed: dict[str, int]
    ) -> None:
        folder = staging.parents[1]
        wrong = [shard for shard in manifest.shards if not right(folder / shard.path, shard)]
        access = {path: value for item in self._entries for path, value in item.access.items()}
        if wrong:
            make_folders(str(folder), access)
            make_private(str(staging.parent))
        for shard in wrong:
            (staging / shard.path).parent.mkdir(parents=True, exist_ok=True)
            stage_shard(store, staging, shard, moved=lambda _: None, pace=pace)
        paths = [folder / shard.path for shard in wrong]
        for path in filter(os.path.lexists, paths):
            self._protection.set_aside(str(path))
        for shard, path in zip(wrong, paths, strict=True):
            make_folders(str(path.parent), access)
            restore_access(str(_aside(staging, shard)), str(path), access)
            _aside(staging, shard).replace(path)
            files.sync_directory(path.parent)
        for shard in manifest.shards:
            os.utime(folder / shard.path, ns=(time.time_ns(), changed.get(shard.path, 0)))
        shutil.rmtree(staging.parent, ignore_errors=True)

    def _why(self) -> str:
        return join(self._problems[:3]) or Message("copies.none")


def _entry(fact: Fact) -> LedgerEntry:
    return LedgerEntry(**{**fact.model_dump(), "kind": Kind(fact.kind)}, attempt=0, generation=0)
