"""After a kill, each of a script's trainings gets its own checkpoint."""

import json
import re
import sys
from pathlib import Path

import pytest

from ciuic.messages import code_of
from tests.harness.harness import TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(900)]


def kill(harness, shape, *settings, ranks=1):
    """In training b, two steps after its checkpoint."""
    harness.add("several_trainings.py")
    gate, command = harness.gate(6, "b"), (sys.executable, *(TORCHRUN if ranks > 1 else ()), "train.py")
    run = harness.run(*command, *shape.split(), settings=["checkpoint.memory=false", *settings])
    harness.supervise()
    run.wait_at(gate, ranks)
    gate.kill()
    return run, lambda: result(harness.control(*command, *shape.split()))


def result(folder):
    return json.loads((folder / "result.json").read_text())


def resume_after(harness, run, code, *options):
    assert code_of(run.wait_for_end("failed").reason) == code
    harness.ciuic("resume", run.id, *options)


def assert_only_two_steps_repeat(harness, run):
    run.wait_for_end()
    steps = (harness.project / "steps").read_text().split()
    assert sorted(steps) == sorted(
        ["b4", "b5", *(f"{name}{step}" for name in result(harness.project) for step in range(8))]
    )
    assert " is off in process " not in run.log()


@pytest.mark.parametrize(
    ("shape", "ranks"),
    [
        ("loop folds", 1),
        ("loop reordered", 1),
        ("lightning folds", 1),
        ("trainer folds", 2),
        ("trainer ensemble", 1),
        ("trainer reordered", 1),
    ],
)
def test_the_order_of_trainings_does_not_matter(harness, shape, ranks):
    run, control = kill(harness, shape, ranks=ranks)
    if "reordered" in shape:  # the trainings share a folder
        resume_after(harness, run, "recognition.replaced")
    assert_only_two_steps_repeat(harness, run)
    assert result(harness.project) == control()
    assert not list(run.directory.path.glob("protected/kept/*"))


@pytest.mark.parametrize("shape", ["trainer stages", "loop stages"])
def test_unseeded_weights_and_a_new_folder_make_no_new_training(harness, shape):
    assert_only_two_steps_repeat(harness, kill(harness, shape)[0])


@pytest.mark.parametrize("memory", ["false", "true"])
@pytest.mark.parametrize("shape", ["tuned", "rate_finder", "epoch_finder", "size_finder"])
def test_a_search_is_no_part_of_the_training(harness, shape, memory):
    settings = (f"checkpoint.memory={memory}", "checkpoint.memory_interval_steps=1")
    run, control = kill(harness, f"lightning {shape}", *settings)
    run.wait_for_end()
    assert result(harness.project) == control()
    assert (harness.project / "steps").read_text().split().count("b4") == (1 if memory == "true" else 2)
    assert " is off in process " not in run.log()
    assert not run.status()["resume_problem"]


def test_a_rate_may_be_changed_if_the_search_repeats_its_result(harness):
    run, _ = kill(harness, "lightning edited", "supervisor.max_failures=1")
    run.wait_for_end("failed")
    (harness.project / "faster").touch()
    harness.ciuic("resume", run.id)
    assert_only_two_steps_repeat(harness, run)
    assert "final rate 0.01\n" in run.log()


def test_a_person_may_change_an_argument(harness):
    run, _ = kill(harness, "loop adjusted", "supervisor.max_failures=1")
    run.wait_for_end("failed")
    (harness.project / "faster").touch()
    harness.ciuic("resume", run.id, "--set", 'checkpoint.accept_loss=["data"]')
    assert_only_two_steps_repeat(harness, run)


def test_other_data_stops_every_start_until_it_is_accepted(harness):
    run, _ = kill(harness, "loop adjusted")
    resume_after(harness, run, "resume_check.stopped")
    run.wait(lambda: run.history().at[0] == 2, "the second attempt")
    resume_after(harness, run, "resume_check.stopped", "--set", 'checkpoint.accept_loss=["data"]')
    assert_only_two_steps_repeat(harness, run)


@pytest.mark.parametrize("framework", ["trainer", "loop"])
def test_a_new_trial_neither_continues_nor_destroys_a_dead_one(harness, framework):
    run, control = kill(harness, f"{framework} study")
    run.wait_for_end("failed")
    (harness.project / "c").unlink()  # the script has noted the trial that was stopped
    resume_after(harness, run, "recognition.replaced")
    run.wait_for_end()
    assert result(harness.project) == {"c": control()["c"]}
    assert re.search(r"new training: .* differs in (learning_rate|optimizer.lr)\n", run.log())
    assert "the progress of an unfinished training" in run.status()["resume_problem"]
    kept = Path(re.search(r"unfinished training is kept at (\S+)", run.log())[1])
    (entry,) = run.directory.saves.glob("a0001-g0001-*-saved.json")
    found = {f"{kept.name}/{it.name}": [it.stat().st_size, it.stat().st_mtime_ns] for it in kept.iterdir()}
    assert found == json.loads(entry.read_text())["files"]


def test_a_failure_after_a_training_that_kept_only_its_best_checkpoint_repeats_no_step(harness):
    harness.add("several_trainings.py")
    gate, command = harness.gate(0, "upload"), (sys.executable, "train.py", "trainer", "best_only")
    run = harness.run(*command, settings=["checkpoint.memory=false"])
    harness.supervise()
    run.wait_at(gate)
    assert [path.name for path in harness.project.glob("out/checkpoint-*")] == ["checkpoint-4"]
    gate.kill()
    run.wait_for_end()
    assert (harness.project / "steps").read_text().split() == [f"b{step}" for step in range(8)]
    assert result(harness.project) == result(harness.control(*command))


def test_a_finished_trial_whose_folder_is_gone_is_trained_again_only_when_asked(harness):
    run, control = kill(harness, "trainer discarded")
    assert code_of(run.wait_for_end("failed").reason) == "recognition.finished"
    assert (harness.project / "steps").read_text().split().count("a0") == 1
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert result(harness.project) == control()


def test_a_training_whose_total_falls_below_its_step_is_not_completed(harness):
    run, control = kill(harness, "trainer epochs", "supervisor.max_failures=1")
    run.wait_for_end("failed")
    (larger := harness.project / "larger").touch()
    harness.ciuic("resume", run.id)
    run.wait(lambda: run.history().at[0] == 2, "the second attempt")
    assert code_of(run.wait_for_end("failed").reason) == "recognition.shortened"
    larger.unlink()
    harness.ciuic("resume", run.id)
    run.wait(lambda: run.history().at[0] == 3, "the third attempt")
    run.wait_for_end()
    assert result(harness.project) == control()


def test_several_matches_stop_the_run_and_the_advice_continues_it(harness):
    run, _ = kill(harness, "loop unseeded")
    run.wait_for_end("failed")
    assert code_of(run.history().reason) == "recognition.ambiguous"
    harness.ciuic("resume", run.id, "--set", "checkpoint.protect=false")
    assert_only_two_steps_repeat(harness, run)
