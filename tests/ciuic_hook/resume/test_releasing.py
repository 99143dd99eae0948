"""The copies of trainings whose checkpoints the program has removed."""

import os
import sys

import pytest

from ciuic.messages import code_of
from ciuic.supervisor.adapters.readers.saves import SavesReader


@pytest.mark.parametrize("end", ["finished", "pruned"])
@pytest.mark.parametrize("scratch", [None, "scratch"])
@pytest.mark.parametrize("processes", [False, True])
def test_a_sweep_has_one_copy_without_a_poll_and_trains_again_after_a_restart(
    trials, end, scratch, processes
):
    for restarted in (False, True):
        for name in range(4):
            if processes:
                trials.new_process()
            assert not trials.train(name, scratch, end)
            assert not trials.job.starts[-1].repeat
            assert trials.copies() == 1 + restarted
            if not scratch:
                trials.delete(name)
        assert trials.train("last", scratch, "killed") is restarted
        trials.restart()
        assert [path.name for path in trials.out.iterdir()] == [scratch or "last"]


def test_the_last_training_keeps_its_copy_until_another_begins(trials):
    trials.train("a")
    trials.delete("a")
    trials.poll()
    trials.restart()
    assert trials.train("a")
    trials.delete("a")
    trials.train("b")
    assert trials.copies() == 1


@pytest.mark.parametrize(("end", "goes_on"), [("killed", True), ("exited", True), ("pruned", False)])
def test_an_unfinished_training_keeps_its_copy(trials, end, goes_on):
    trials.train("a", end=end)
    trials.delete()
    if goes_on:
        trials.train("b")
    trials.poll()
    trials.restart()
    assert trials.train("a")


@pytest.mark.parametrize("by", ["ciuic", "torchrun"])
def test_a_restarted_script_may_clear_its_folder(trials, monkeypatch, by):
    stages = {"a": "finished", "b": "pruned", "c": "finished", "d": "killed"}
    for name, end in stages.items():
        trials.train(name, end=end)
    for launch in "12":
        if by == "ciuic":
            trials.restart()
        else:
            monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", launch)
            trials.new_process()
        trials.poll()
        trials.delete()
        trials.poll()
        trials.train(f"new{launch}")
        for name, end in stages.items():
            trials.poll()
            assert trials.train(name, end=end)


def test_a_training_that_is_killed_while_it_trains_again_is_unfinished_but_no_progress(trials):
    trials.train("a")
    trials.delete()
    trials.begin("b")
    trials.restart()
    assert not trials.train("a", end="killed")
    trials.delete()
    trials.restart()
    reader = SavesReader(trials.run)
    reader.refresh()
    assert reader.checkpoint().resaved
    training = trials.begin("a")
    assert training.source.step == 2
    trials.save(training, "a", 4)
    trials.poll()
    reader.refresh()
    assert not reader.checkpoint().resaved


def test_the_best_trial_of_an_earlier_start_is_released_when_it_is_replaced(trials):
    trials.train("a")
    trials.restart()
    trials.train("b")
    trials.poll()
    trials.delete("a")
    trials.poll()
    assert trials.copies() == 1


def test_many_trials_that_are_deleted_at_once_are_all_released(trials):
    for name in range(20):
        trials.train(name)
    trials.poll()
    trials.delete()
    trials.train("next")
    assert trials.copies() == 1
    trials.poll()
    assert len(list(trials.run.saves.glob("*-saved.json"))) == 1


def test_new_times_release_nothing(trials):
    trials.train("a")
    for path in trials.out.rglob("*"):
        os.utime(path, (1, 1))
    trials.restart()
    assert trials.train("a")


def test_the_agent_removes_a_copy_that_the_hook_has_only_reported(trials, monkeypatch):
    monkeypatch.setattr(trials.job.protection, "release", lambda *_, **__: None)
    trials.train("a")
    trials.delete()
    trials.begin("b")
    trials.poll()
    assert trials.copies() == 0


@pytest.mark.slow
def test_a_killed_sweep_that_cleans_up_trains_nothing_again_until_it_is_resumed(harness):
    harness.add("sweep_trainer.py")
    gate = harness.gate(6, "d")
    run = harness.run(sys.executable, "train.py", settings=["checkpoint.memory_interval_steps=1"])
    harness.supervise()
    run.wait_at(gate)
    run.wait_for_snapshot(6)
    assert len(list(run.directory.path.glob("protected/**/optimizer.pt"))) == 1
    gate.kill()
    assert code_of(run.wait_for_end("failed").reason) == "recognition.finished"
    assert (harness.project / "begun").read_text().split() == [*"0000"]
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    # The restarted script has deleted the folder to which the snapshot of step 6 belongs.
    assert (harness.project / "begun").read_text().split() == [*"0000", *"0004"]
    control = harness.control(sys.executable, "train.py")
    assert (harness.project / "results").read_text() == (control / "results").read_text()
