"""A custom script's checkpoints go to a real store or a folder, and come back before a start."""

import os
import secrets
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic.config import RunConfig, dump, read_resolved
from ciuic.config.recipe.overrides import parse_override
from ciuic.formats.checkpoints.manifest import decode
from ciuic.formats.layout import RunDir
from ciuic.messages import code_of
from ciuic.replicas.report import read_report
from ciuic.replicas.saves import copies_in, copy_name
from ciuic.replicas.store import Trouble, pieces
from ciuic.replicas.target import Kind, open_store
from ciuic.supervisor.adapters.copiers import LastCopies
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic.supervisor.replication.copier import Copier
from ciuic_hook.shared.saves.ledger import Kind as Said
from ciuic_hook.shared.saves.ledger import LedgerEntry, doubt_entry, newest
from ciuic_hook.shared.saves.protection import Protection, stamps
from tests.storage import CREDENTIALS, Fault

WEIGHTS = "epoch=1 [模型]#%.bin"


class Script:
    """Saves as DeepSpeed does, with a marker file, and records it as the hook does."""

    def __init__(self, folder: Path, kind: Kind, endpoint: str, from_run: str = "", **settings) -> None:
        self.run = RunDir(path=folder / "runs" / f"run-20260101t000000-{secrets.token_hex(4)}")
        self.run.path.mkdir(parents=True)
        self.out, self.kind, self.notes = folder / "project" / "out", kind, []
        (folder / "backup").mkdir(exist_ok=True)
        self.out.parent.mkdir(exist_ok=True)
        label = {"ciuic.io/checkpoint-path": f"s3://bucket/{abs(hash(folder))}"}
        sections = (
            {"backup": {"directory": str(folder / "backup"), **settings}}
            if kind is Kind.BACKUP
            else {"metadata": {"labels": label}, "mirror": {"endpoint": endpoint, **settings}}
        )
        job = {"command": ["program"], "workdir": str(self.out.parent)}
        self.config = RunConfig.model_validate({"job": job, "checkpoint": {"from_run": from_run}, **sections})
        self.run.config.write_text(dump(self.config))
        self.store = open_store(self.config, kind, self.run.run_id, CREDENTIALS)
        self.ledger, self.protection = Ledger(self.run), Protection(str(self.run.path))

    def save(self, step: int, *, numbered: bool = True, nan: bool = False) -> LedgerEntry:
        path = self.out / f"step{step}"
        path.mkdir(parents=True)
        (path / WEIGHTS).write_bytes(bytes([step]) * 70_000)
        (self.out / "latest").write_text(path.name)
        files = stamps(str(self.out), [str(path), str(self.out / "latest")])
        known = {"training": "deepspeed", "framework": "deepspeed", "folder": str(self.out), "files": files}
        save = LedgerEntry(Said.SAVED, 1, 1, path=str(self.out), step=step if numbered else None, **known)
        self.protection.keep(save, link=True)
        if nan:
            self.ledger.add(doubt_entry(save))
        else:
            self.protection.release(save.training, [save.folder], [save.name])
        self.ledger.add(save)
        return save

    def copy(self) -> bool:
        return Copier(self.run, self.kind, self.config, lambda: None).turn()

    def lose(self) -> None:
        shutil.rmtree(self.out)
        shutil.rmtree(self.run.path / "protected")

    def start(self, at=(1, 2)) -> int | str | None:
        """The step that the program is given, or why it may not start."""
        if CheckpointProtector(self.run, at, self.config, self.notes.append).prepare(at):
            return newest(self.ledger.read(), Said.RESTART).step
        saves = SavesReader(self.run)
        saves.refresh()
        return saves.facts(at).lost.reason

    def forge(self, save: LedgerEntry, shard: str = "", **changes) -> None:
        found = decode(self.store.manifest(copy_name(save)))
        facts = {**found.facts, "save": {**found.facts["save"], **changes}}
        shards = (replace(found.shards[0], path=shard),) if shard else found.shards
        self.store.publish(copy_name(save), replace(found, facts=facts, shards=shards).encode())


@pytest.fixture(params=list(Kind))
def make(request, tmp_path, proxy, monkeypatch):
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    return lambda **settings: Script(tmp_path, request.param, proxy.endpoint, **settings)


def test_a_lost_checkpoint_comes_back_with_its_marker(make):
    script = make()
    save = script.save(10)
    assert LastCopies(script.run).missing(read_resolved(script.run.config))
    assert script.copy()
    assert not LastCopies(script.run).missing(read_resolved(script.run.config))
    script.lose()
    assert script.start() == 10
    assert stamps(save.folder, [save.folder]) == save.files
    assert (script.out / "step10" / WEIGHTS).read_bytes() == bytes([10]) * 70_000
    assert script.protection.find(save)


def test_an_older_copy_replaces_a_damaged_checkpoint_and_a_corrupt_copy(make):
    script = make()
    for step in (10, 20):
        save = script.save(step)
        assert script.copy()
    shard = decode(script.store.manifest(copy_name(save))).shards[1]
    script.store.write(copy_name(save), next(pieces(shard)), bytes(shard.size))
    script.save(30)
    for step in (10, 20):
        shutil.rmtree(script.out / f"step{step}")
    os.truncate(script.out / "step30" / WEIGHTS, 5)  # and its protected link
    assert script.start() == 10
    assert "copies.older" in map(code_of, script.notes)
    assert (script.out / "latest").read_text() == "step10"
    assert not (script.out / "step30").exists()
    assert newest(script.ledger.read(), Said.SAVED).step == 10


def test_nan_is_not_copied_and_a_late_doubt_finds_the_finite_copy_still_there(make):
    script = make(keep_last=1)
    finite = script.save(10)
    script.copy()
    script.save(20, nan=True)
    script.copy()
    assert copies_in(script.store) == [copy_name(finite)]
    late = script.save(30, nan=True)
    script.ledger._remove(doubt_entry(late))
    script.copy()
    assert copies_in(script.store) == [copy_name(late), copy_name(finite)]
    script.ledger.add(doubt_entry(late))
    script.lose()
    assert script.start() == 10


def test_saves_without_steps_are_told_apart_and_the_newest_stay(make):
    script, saves = make(keep_last=2), []
    for step in (1, 2, 3):
        saves.insert(0, script.save(step, numbered=False))
        assert LastCopies(script.run).missing(read_resolved(script.run.config))
        assert script.copy()
    assert copies_in(script.store) == [copy_name(save) for save in saves[:2]]


def test_rotation_during_an_upload_does_not_disturb_it(make, monkeypatch):
    script = make()
    save, write = script.save(10), type(script.store).write

    def rotating(store, *arguments):
        if (script.out / "step10").exists():
            script.save(20)
            shutil.rmtree(script.out / "step10")
        write(store, *arguments)

    monkeypatch.setattr(type(script.store), "write", rotating)
    assert script.copy()
    assert copies_in(script.store) == [copy_name(save)]
    assert not list(script.run.path.glob("protected/kept/for-*"))


def test_a_checkpoint_that_was_overwritten_in_place_is_not_copied(make):
    script = make()
    script.save(10)
    os.utime(script.out / "step10" / WEIGHTS, (1, 1))
    assert not script.copy()
    assert read_report(script.run, script.kind).trouble is Trouble.SOURCE
    assert not copies_in(script.store)


def test_a_store_that_does_not_answer_stops_the_start(make, proxy, tmp_path):
    script = make()
    script.save(10)
    script.copy()
    script.lose()
    proxy.become(Fault(kind="refuse"))
    (tmp_path / "backup").rename(tmp_path / "unmounted")
    assert "no replica could be restored" in script.start()
    proxy.become(Fault())
    (tmp_path / "unmounted").rename(tmp_path / "backup")
    assert script.start((2, 1)) == 10


def test_a_new_run_continues_a_lost_one_only_when_told_to(make):
    old = make()
    old.save(10)
    old.copy()
    assert make().start((1, 1)) is None
    old.lose()
    shutil.rmtree(old.run.path)
    assert f"checkpoint.from_run={old.run.run_id}" in make().start((1, 1))
    assert make(from_run="none").start((1, 1)) is None
    assert code_of(make(from_run="mistyped").start((1, 1))) == "copies.not_taken"
    new = make(from_run=old.run.run_id)
    assert new.start((1, 1)) == 10
    assert (new.out / "latest").read_text() == "step10"
    assert new.copy()
    new.lose()
    assert new.start() == 10


@pytest.mark.parametrize("place", ["elsewhere", "project/../elsewhere", "project/.ssh", "project/taken"])
def test_a_store_cannot_choose_where_files_go(make, tmp_path, place):
    old = make()
    save = old.save(10)
    old.copy()
    (tmp_path / "project/taken").mkdir()
    (tmp_path / "project/taken/latest").write_text("another's")
    old.forge(save, folder=f"{tmp_path}/{place}", path=f"{tmp_path}/{place}")
    new = make(from_run=old.run.run_id)
    assert new.start((1, 1)) == 10
    assert Path(newest(new.ledger.read(), Said.RESTART).path).parent == new.run.path / "restored"
    assert not (tmp_path / place / "step10").exists()
    assert (tmp_path / "project/taken/latest").read_text() == "another's"


@pytest.mark.parametrize("forged", [{"shard": "../x"}, {"training": "../x"}, {"path": "/x"}, {"step": "x"}])
def test_a_manifest_with_a_bad_name_is_refused(make, forged):
    old = make()
    save = old.save(10)
    old.copy()
    old.forge(save, **forged)
    assert code_of(make(from_run=old.run.run_id).start((1, 1))) == "copies.not_taken"


@pytest.mark.parametrize("key", ["ciuic.io/checkpoint-path", '"ciuic.io/checkpoint-path"'])
def test_the_label_can_be_set_with_or_without_quotes(key):
    names = ["metadata", "labels", "ciuic.io/checkpoint-path"]
    assert parse_override(f"metadata.labels.{key}=s3://b/p") == (names, "s3://b/p")
