"""Loops on Accelerate, DCP, DeepSpeed and Fabric that know nothing of ciuic, under real agents and a real supervisor."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.journal import events as ev
from ciuic_hook.shared.saves.ledger import Kind, of_kind
from tests.ciuic_hook.resume.test_nan_runs import PROGRAMS, SELF, TORCHRUN, Run, slow
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(900)
ARGUMENTS = 'checkpoint.resume_args = ["--resume", "{checkpoint}"]'


def command_of(arguments):
    name, *words = arguments.split()
    python = sys.executable
    if "old" in words:
        python = os.environ.get("CIUIC_OLD_PYTHON") or pytest.skip("CIUIC_OLD_PYTHON is not set")
    launcher = () if "single" in words else TORCHRUN
    return [
        "env",
        "PYTHONSAFEPATH=",
        "DS_ACCELERATOR=cpu",
        python,
        *launcher,
        PROGRAMS / f"loop_{name}.py",
        *words,
    ]


def weights_in(folder):
    return {path.name: path.read_text() for path in folder.glob("weights-*")}


def undisturbed(command, folder):
    folder.mkdir()
    subprocess.run(command, cwd=folder, check=True, timeout=300)
    assert weights_in(folder)
    return weights_in(folder)


@pytest.fixture
def start(harness, tmp_path):
    def start(arguments, setting, *files, held=False):
        command, gate = command_of(arguments), harness.gate(22) if held else None
        run = Run(harness, tmp_path, command, [setting], dict.fromkeys(files, ""))
        run.gate, run.ranks = gate, 1 if "single" in arguments else 2
        run.undisturbed = lambda: undisturbed(command, tmp_path / "alone")
        return run

    return start


def saves(run):
    return [(item.framework, item.step) for item in of_kind(Ledger(run.run.directory).read(), Kind.SAVED)]


def wait_past_the_saves(run):
    def found():
        assert not run.run.history().state.final, run.alerts
        ranks = [item for item in run.run.workers().values() if not item.stand_in and item.step > 20]
        return ranks if 0 in {item.rank for item in ranks} else None

    for rank in wait_for(found, seconds=200, what="step 21"):
        assert (rank.source.value, rank.loss) == ("framework", pytest.approx(3))
    wait_for(lambda: any(step == 15 for _, step in saves(run)), what="the record of the last save")


def pause(run):
    run.gate.wait(ranks=run.ranks)
    run.run.settle()
    run.run.pause_at(run.gate)
    return saves(run)[-1][1]


def assert_hook_worked(run):
    logs = "".join(path.read_text() for path in run.run.directory.path.rglob("*.log"))
    assert " is off" not in logs
    return logs


@pytest.mark.parametrize(
    ("arguments", "fault", "framework"),
    [
        pytest.param("accelerate evaluates", "kill-save-15", "accelerate", marks=slow),
        pytest.param("pipeline", "kill-13", "deepspeed", marks=slow),
        pytest.param("accelerate deepspeed", "kill-13", "accelerate", marks=slow),
        pytest.param("accelerate old sgd", "kill-save-15", "accelerate", marks=slow),
        ("accelerate single", "kill-13", "accelerate"),
    ],
)
def test_a_loop_resumes_after_a_kill_and_saves_on_each_pause(start, arguments, fault, framework):
    run = start(arguments, ARGUMENTS, fault, held=True)
    wait_past_the_saves(run)
    assert saves(run) == [(framework, 5), (framework, 10), (framework, 15)]
    first = pause(run)
    run.gate = run.harness.gate(first + 3)
    run.show("resume")
    wait_for(lambda: any(item.step > first + 1 for item in run.run.workers(2).values()), 100, "a step")
    second = pause(run)  # the program has not saved since
    run.show("resume")
    run.run.wait_for_end()
    assert 20 < first < second
    assert run.starts == [0, 10, first, second]
    assert weights_in(run.project) == run.undisturbed()
    assert "none" not in {item.method for item in run.run.events(ev.ResumeMethodFound)}
    assert_hook_worked(run)


def test_a_slow_first_pass_is_not_taken_for_a_loop_that_cannot_resume(harness, start):
    gate = harness.gate(0)
    run = start("accelerate single slow-start", ARGUMENTS)
    gate.wait()
    found = wait_for(lambda: run.run.events(ev.ResumeMethodFound), what="the method")
    assert [item.method for item in found] == ["arguments"]


@pytest.mark.parametrize(
    ("arguments", "fault"),
    [
        ("dcp async", "kill-save-15"),
        pytest.param("dcp", "kill-save-15", marks=slow),
        pytest.param("dcp process", "kill-15", marks=slow),
        pytest.param("dcp parts", "kill-save-15-optimizer", marks=slow),
        pytest.param("dcp async old unsharded", "kill-save-15", marks=slow),
    ],
)
def test_a_loop_on_dcp_finds_only_complete_checkpoints(start, arguments, fault):
    run = start(arguments, SELF, fault, held=True)
    wait_past_the_saves(run)
    assert saves(run) == [("dcp", 5), ("dcp", 10), ("dcp", 15)]
    assert run.kept("step-15")
    run.gate.open()
    run.ends("completed")
    assert run.starts == [0, 10]
    assert weights_in(run.project) == run.undisturbed()
    assert_hook_worked(run)


@slow
@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ("accelerate single extra", "writes position.json by itself"),
        ("accelerate single beside", "writes position.json by itself"),
        ("accelerate single renames", ""),
        ("accelerate main-only", "not every rank"),
        ("pipeline client-state", ""),
    ],
)
def test_a_save_is_not_repeated_if_the_call_alone_does_not_make_the_checkpoint(start, arguments, why):
    run = start(arguments, ARGUMENTS, held=True)
    wait_past_the_saves(run)
    assert pause(run) == 15
    assert why in assert_hook_worked(run)
    assert bool(run.kept("step_15/position.json")) == ("extra" in arguments)
    assert bool(run.kept("position.json")) == ("beside" in arguments)
    run.show("resume")
    run.run.wait_for_end()
    assert run.starts == [0, 15]


@slow
@pytest.mark.parametrize("arguments", ["accelerate single", "dcp forgets", "fabric single"])
def test_a_loop_that_starts_over_is_stopped_before_it_saves(start, arguments):
    run = start(arguments, SELF, "kill-13")
    assert "step-10" in run.ends("failed").reason.replace("_", "-")
    assert [step for _, step in saves(run)] == [5, 10]
    assert "I/O" not in "".join(run.alerts)


@pytest.mark.parametrize(
    ("arguments", "setting"),
    [("accelerate single best", ARGUMENTS), pytest.param("dcp exports", SELF, marks=slow)],
)
def test_a_best_model_or_an_export_does_not_replace_the_regular_checkpoint(start, arguments, setting):
    run = start(arguments, setting, "kill-14", held=True)
    wait_past_the_saves(run)
    assert [step for _, step in saves(run)] == [3, 5, 10, 15]
    run.gate.open()
    run.ends("completed")
    assert run.starts == [0, 10]


@slow
def test_a_loop_that_saves_without_accelerate_is_not_restarted_at_step_0(start):
    run = start("accelerate single torch-save", f'{ARGUMENTS}\ncheckpoint.without_resume = "stop"', "kill-13")
    run.ends("failed")
    assert run.starts == [0]


@slow
def test_other_files_in_the_folder_are_no_part_of_a_checkpoint(start):
    run = start("accelerate single here", SELF, "notes.txt", held=True)
    wait_past_the_saves(run)
    names = {Path(name).name for name in of_kind(Ledger(run.run.directory).read(), Kind.SAVED)[-1].files}
    assert names == {"model.safetensors", "optimizer.bin", "scheduler.bin", "random_states_0.pkl"}
    run.gate.open()
    run.ends("completed")


def test_a_checkpoint_that_the_ranks_split_over_folders_is_not_complete(start):
    run = start("pipeline split-5 split-10", f'{ARGUMENTS}\ncheckpoint.without_resume = "stop"', "kill-13")
    assert "different folders" in run.ends("failed").reason
    assert (saves(run), run.starts) == ([], [0])
    assert "give all ranks the same" in run.show("status")
    assert "foreign_glob" not in "".join(run.alerts)


@slow
def test_a_restart_passes_over_a_split_checkpoint_but_not_one_behind_a_link(start):
    run = start("pipeline link split-10", ARGUMENTS, "kill-13")
    run.ends("completed")
    assert saves(run) == [("deepspeed", 5), ("deepspeed", 15)]
    assert run.starts == [0, 5]
    assert any("out-0/global_step10 is not a complete checkpoint" in text for text in run.alerts)


@pytest.mark.parametrize(
    ("arguments", "name"),
    [("fabric single", "lit_model.pth"), pytest.param("fabric standalone last", "last.ckpt", marks=slow)],
)
def test_a_loop_on_fabric_resumes_without_a_pattern(start, arguments, name):
    run = start(arguments, ARGUMENTS, "kill-14", held=True)
    wait_past_the_saves(run)
    assert saves(run) == [("fabric", 5), ("fabric", 10), ("fabric", 15)]
    assert run.kept(name)
    run.gate.open()
    run.ends("completed")
    assert run.starts == [0, 10]
    assert weights_in(run.project) == run.undisturbed()
    assert_hook_worked(run)
