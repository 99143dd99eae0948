"""Checkpoints whose entries never reach the ledger: the run directory is full, or the node is lost."""

import contextlib
import errno
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, doubt_entry, newest, of_kind, trusted_saves
from ciuic_hook.shared.saves.protection import stamps
from ciuic_hook.shared.saves.records import new_record
from tests.agent.test_protector import SIZE, Script
from tests.disks import fill, small_disk
from tests.waiting import wait_for

pytestmark = pytest.mark.quick


@contextlib.contextmanager
def full(*folders: Path):
    """As a quota on NFS, which shows when a file is synced."""
    fsync = os.fsync

    def refuse(descriptor):
        if any(map(Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to, folders)):
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        fsync(descriptor)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", refuse)
        yield


def lose_node(trials):
    shutil.rmtree(trials.memory)


def recorded(trials, kind=Kind.SAVED):
    return newest(Ledger(trials.run).read(), kind)


def rotate(trials, training, steps, folder="a"):
    for step in steps:
        for old in {*trials.out.glob(f"{folder}/checkpoint-*")} - {trials.save(training, folder, step)}:
            shutil.rmtree(old)


def save_unrecorded(trials, name="a") -> Path:
    """Only the start is on record. Returns the checkpoint."""
    training = trials.begin(name)
    trials.poll()
    with full(trials.run.path):
        path = trials.save(training, name, 4)
    lose_node(trials)
    return path


@pytest.mark.parametrize("known", ["save", "start", "nothing"])
@pytest.mark.parametrize("is_full", [True, False], ids=["full", "writable"])
def test_a_restart_continues_from_the_newest_save(trials, known, is_full):
    training = trials.begin("a/b/c")
    rotate(trials, training, [1] if known == "save" else [], "a/b/c")
    if known != "nothing":
        trials.poll()
    with full(*[trials.run.path] * is_full):
        rotate(trials, training, range(2, 9), "a/b/c")
    assert bool([*trials.out.rglob(".ciuic-*")]) == is_full
    assert len([*trials.out.parent.rglob("entries/*/*")]) <= 4
    lose_node(trials)
    trials.restart()
    assert recorded(trials, Kind.RESTART).step == (None if is_full and known == "nothing" else 8)
    assert trials.begin("a/b/c").source.step == 8
    trials.poll()
    assert recorded(trials).step == 8
    trials.guardian.clean_up()
    assert not [*trials.out.rglob(".ciuic-*"), *trials.run.path.glob("protected")]


def test_a_save_in_a_folder_below_the_trainings_own_is_found(trials):
    training = trials.begin("a")
    trials.poll()
    with full(trials.run.path):
        trials.save(training, "a/logs/version_0/checkpoints", 4)
    lose_node(trials)
    trials.restart()
    assert recorded(trials, Kind.RESTART).step == 4


def test_an_observed_save_is_found_below_the_working_directory(trials):
    trials.out.mkdir()
    (path := trials.out / "step-4").write_text("weights")
    facts = {"training": "dcp", "framework": "dcp", "folder": str(trials.out), "path": str(path), "step": 4}
    with full(trials.run.path):
        trials.job.saved(trials.job.entry(Kind.SAVED, files=stamps(str(trials.out), [str(path)]), **facts))
    lose_node(trials)
    trials.restart()
    assert recorded(trials, Kind.RESTART).path == str(path)


def test_on_nfs_the_store_beside_a_deleted_folder_is_read(trials, monkeypatch):
    monkeypatch.setattr("ciuic.system.nfs._is_of_type", lambda *_: True)
    shutil.rmtree((path := save_unrecorded(trials)).parent)
    trials.restart()
    assert (path / "state").read_text() == "4"


def test_a_deleted_original_is_restored(trials):
    shutil.rmtree(path := save_unrecorded(trials))
    trials.restart()
    assert (path / "state").read_text() == "4"


@pytest.mark.parametrize("why", ["overwritten", "other user", "other run", "torn"])
def test_what_is_not_proven_is_not_adopted(trials, why):
    path = save_unrecorded(trials)
    (file,) = trials.out.glob(".ciuic-*/entries/*/*")
    if why == "overwritten":
        (path / "weights").write_bytes(bytes(70_000))
        os.utime(path / "weights", (1, 1))
    elif why == "other user":
        if os.getuid():
            pytest.skip("changing the owner needs root")
        os.chown(file.parents[2], 4321, -1)
    else:
        text = file.read_text()
        file.write_text(text[:-9] if why == "torn" else text.replace(trials.run.run_id, "another"))
    trials.restart()
    assert trials.begin("a").source is None
    assert path.exists()


def test_the_last_finite_save_outlasts_those_with_nan(trials, monkeypatch):
    training = trials.begin("a")
    trials.poll()
    with full(trials.run.path):
        trials.save(training, "a", 1)
        monkeypatch.setattr("ciuic_hook.resume.run_context.watch.broken", True)
        rotate(trials, training, range(2, 8))
    lose_node(trials)
    for _ in range(2):
        trials.restart()
        assert recorded(trials, Kind.RESTART).step == 1
        assert [item.step for item in trusted_saves(Ledger(trials.run).read())] == [1]


def test_a_sweep_remembers_which_trials_have_finished_and_which_were_deleted(trials):
    first = trials.begin("a")
    trials.save(first, "a")
    trials.poll()
    with full(trials.run.path):
        first.saves.finished(2)
        trials.delete("a")
        trials.train("b")
    lose_node(trials)
    trials.restart()
    assert not trials.train("a")
    assert trials.begin("b").decision.start.step == 2


def test_the_agent_stores_what_it_cannot_relay(trials):
    training = trials.begin("a")
    trials.poll()
    with full(trials.run.path, trials.out):  # the hook finds no place, as in a container
        trials.save(training, "a", 4)
    training.saves.before_save(str(half := trials.out / "a/checkpoint-6"))
    half.mkdir()
    with full(trials.run.path):
        trials.mailbox.remove()
    trials.restart()
    assert recorded(trials, Kind.RESTART).step == 4
    assert recorded(trials, Kind.SAVING).path == str(half)


def test_a_completed_run_keeps_its_entries_until_they_are_recorded(trials):
    training = trials.begin("a")
    trials.poll()
    with full(trials.run.path):
        trials.save(training, "a")
        with pytest.raises(OSError, match="quota"):
            trials.guardian.clean_up()
    assert trials.copies() == 0
    trials.guardian.clean_up()
    assert recorded(trials).step == 2
    assert not [*trials.out.rglob(".ciuic-*")]


def test_a_flushed_snapshot_is_found_in_a_folder_that_the_ledger_does_not_know(trials):
    trials.begin("a")
    trials.poll()
    start, path = recorded(trials, Kind.STARTED), trials.out / "a/b/c/checkpoint-7"
    path.parent.mkdir(parents=True)
    path.write_text("weights")
    save = LedgerEntry(
        Kind.SAVED, 1, 1, training=start.training, folder=str(path.parent), path=str(path), step=7
    )
    save = replace(save, files=stamps(save.folder, [save.path]))
    with full(trials.run.path, trials.out), pytest.raises(OSError, match="quota"):
        Ledger(trials.run).add(save)
    with full(trials.run.path):
        Ledger(trials.run).add(save)
    trials.restart()
    assert trials.begin("a").source == save


def test_matches_of_a_pattern_are_recorded_once_there_is_room(tmp_path):
    script = Script(tmp_path)
    script.save(10)
    (script.out / "step-20.json").write_text("{}".ljust(SIZE))
    script.touch(20)

    def is_protected():
        with contextlib.suppress(OSError):
            script.guardian.watch()
        return [*script.run.path.glob("protected/kept/*/*/step-20.json")]

    with full(script.run.saves, script.run.path / "protected/entries"):
        wait_for(is_protected)
        assert is_protected()  # a further scan, which tries to record it once more
    assert script.guardian.prepare((1, 2))
    assert of_kind(Ledger(script.run).read(), Kind.RESTART)[-1].step == 20


@pytest.mark.parametrize(("cleared", "step"), [(False, 10), (True, 20)])
def test_a_doubt_about_a_match_counts_until_it_is_cleared(tmp_path, cleared, step):
    script = Script(tmp_path)
    script.save(10)
    script.save(20)
    ledger = Ledger(script.run)
    doubt = doubt_entry(newest(ledger.read(), Kind.SAVED))
    with full(script.run.path):
        ledger.add(doubt)
    if cleared:
        ledger._remove(doubt)
    assert CheckpointProtector(script.run, (1, 1), script.config, lambda _: None).prepare((1, 2))
    assert newest(ledger.read(), Kind.RESTART).step == step


def test_a_record_goes_beside_the_output_if_the_run_directory_is_full(tmp_path):
    (run := tmp_path / "run").mkdir()
    with small_disk(run, 1):
        fill(run / "ballast")
        place = new_record(str(run), str(tmp_path / "out"), "training", "name", prune=True)
    assert place == str(tmp_path / ".ciuic-run/records/training/name")
