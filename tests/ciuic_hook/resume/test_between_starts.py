"""What a user or the script does to the checkpoints between two starts."""

import os
import shutil

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.checkpoints.protector import CheckpointProtector
from ciuic.config import RunConfig
from ciuic.messages import code_of, restore_codes
from ciuic_hook.shared.saves.ledger import Kind, newest


def protector(trials, at, command="program"):
    config = RunConfig.model_validate({"job": {"command": [command], "workdir": str(trials.out.parent)}})
    return CheckpointProtector(trials.run, at, config, trials.notes.append)


def resume(trials, attempt) -> bool:
    """Whether that job may start."""
    return protector(trials, (1, 1)).prepare((attempt, 1))


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def replace_weights(path):
    (path / "new").write_bytes(os.urandom(70_000))
    (path / "new").replace(path / "weights")


EDITS = {
    "a small file": lambda path: (path / "state").write_text("3"),
    "a large file": replace_weights,
    "a large file in place": lambda path: (path / "weights").write_bytes(os.urandom(80_000)),
    "a removed file": lambda path: (path / "state").unlink(),
}


@pytest.fixture
def paused(trials):
    path = trials.save(trials.begin("a"), "a")
    trials.poll()
    trials.guardian.leave()
    return path


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_an_edit_during_a_pause_stops_the_run_once_and_is_then_used(trials, paused, edit):
    edit(paused)
    edited = contents(paused)
    assert not resume(trials, 2)
    why = restore_codes(newest(Ledger(trials.run).read(), Kind.LOST).source)["why"]
    assert (code_of(why), contents(paused)) == ("resume.edited", edited)
    assert resume(trials, 3)
    trials.restart()
    assert (trials.begin("a").source.path, contents(paused)) == (str(paused), edited)


def test_removing_the_edited_checkpoint_brings_the_original_back(trials, paused):
    original = contents(paused)
    replace_weights(paused)
    assert not resume(trials, 2)
    shutil.rmtree(paused)
    assert resume(trials, 3)
    assert contents(paused) == original


def test_new_times_are_no_edit(trials, paused):
    for path in paused.iterdir():
        os.utime(path, (1, 1))
    assert resume(trials, 2)


def test_what_the_job_itself_has_damaged_is_repaired(trials):
    original = contents(path := trials.save(trials.begin("a"), "a"))
    trials.poll()
    (path / "state").write_text("")
    trials.guardian.leave()
    assert resume(trials, 2)
    assert contents(path) == original


def test_a_script_that_clears_its_folder_at_a_restart_loses_no_checkpoint(trials):
    training = trials.begin("a")
    for step in range(2, 20, 2):
        trials.save(training, "a", step)
    before = contents(trials.out)
    trials.guardian = protector(trials, (1, 1), "bash")
    trials.restart()
    trials.delete()
    training = trials.begin("a")
    assert (training.source.step, contents(trials.out)) == (18, before)
    trials.save(training, "a", 20)
    assert trials.copies() == 1
