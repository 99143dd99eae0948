"""FSDP2, and `save_only_model` with DeepSpeed or FSDP, against a control without ciuic."""

import json
import shutil
import subprocess
import sys

import pytest

from ciuic_hook.shared.saves.ledger import EntryReader, Kind, of_kind
from tests.ciuic_hook.resume.test_snapshots import events, same_tensors
from tests.harness.harness import PROGRAMS, TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]
slow = pytest.mark.slow
MEMORY, DISK = "checkpoint.memory_interval_steps=1", "checkpoint.memory=false"
STOP = "supervisor.max_failures=1"


def kill(harness, words, step, *settings, program="snapshot_trainer.py", before=lambda: None):
    harness.add(program)
    command, gate = (sys.executable, *TORCHRUN, "train.py", *words.split()), harness.gate(step)
    run = harness.run(*command, settings=settings)
    harness.supervise()
    run.wait_at(gate, 2)
    if MEMORY in settings:
        run.wait_for_snapshot(step)
    before()
    gate.kill(rank=1)
    run.wait_for_end("failed" if STOP in settings else "completed")
    return run, command


def findings(run):
    """The steps of all resumes, and whatever was not verified."""
    assert " is off in process " not in run.log()
    checks = [item.source for item in of_kind(EntryReader(str(run.directory.saves)).read(), Kind.CHECKED)]
    kinds = ("changed", "lost", "unchecked", "differs")
    return {it["step"] for it in checks}, {
        f"{kind} {name}" for it in checks for kind in kinds for name in it[kind]
    }


def weights(checkpoint):
    from safetensors.torch import load_file

    (file,) = checkpoint.glob("*.safetensors")
    return load_file(file)


def rates(folder):
    history = json.loads((folder / "out/checkpoint-24/trainer_state.json").read_text())["log_history"]
    return [row["learning_rate"] for row in history if "learning_rate" in row]


@pytest.mark.parametrize(
    ("words", "step"),
    [
        ("fsdp unused", 13),
        *(
            pytest.param(*case, marks=slow)
            for case in [
                ("fsdp-sharded", 7),
                ("fsdp moe", 16),
                ("fsdp lora", 7),
                ("fsdp-sharded lora", 13),
                ("fsdp model-only", 13),
                ("zero2 model-only", 13),
                ("zero3 gather lora model-only", 10),
            ]
        ),
    ],
)
def test_a_trainer_loses_no_step(harness, words, step):
    run, command = kill(harness, words, step, MEMORY)
    control = harness.control(*command)
    assert events(harness.project) == events(control), run.describe()
    assert findings(run) == ({step}, set())
    if "fsdp-sharded" not in words:
        assert same_tensors(*(weights(it / "out/checkpoint-24") for it in (harness.project, control)))


@slow
@pytest.mark.parametrize(
    ("words", "step", "name"),
    [
        ("fsdp", 15, "ciuic-checkpoint-15"),
        ("zero2 model-only", 15, "checkpoint-15"),
        ("zero2 model-only", 10, "ciuic-checkpoint-10"),
    ],
)
def test_the_next_job_resumes_from_a_flush(harness, words, step, name):
    run, command = kill(harness, words, step, MEMORY, STOP)
    assert {path.name for path in (harness.project / "out").iterdir()} == {"checkpoint-10", name}
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert events(harness.project) == events(harness.control(*command))
    assert findings(run) == ({step}, set())


@slow
def test_the_gathered_checkpoint_of_fsdp2_is_verified(harness):
    run, _ = kill(harness, "fsdp", 13, DISK)
    assert findings(run) == ({10}, set())


@slow
def test_a_flush_in_the_sharded_format_is_loaded_without_ciuic(harness):
    _, command = kill(harness, "fsdp-sharded", 15, MEMORY, STOP)
    variables = {"RESUME": "out/checkpoint-15", "PATH": "/usr/bin"}
    subprocess.run(command, cwd=harness.project, env=variables, check=True)
    ours, control = (events(folder) for folder in (harness.project, harness.control(*command)))
    assert ours[:-2] == control[:-2]  # Trainer's own resume reports another mean loss


@pytest.mark.parametrize(
    ("words", "has_optimizer"),
    [
        ("zero2 own-schedule", False),
        *(
            pytest.param(words, False, marks=slow)
            for words in (
                "zero1",
                "zero2 lora",
                "zero3 gather",
                "zero3 gather pretrained lora",
                "zero3 gather pretrained moe",
                "fsdp",
            )
        ),
        pytest.param("zero3", True, marks=slow),  # without gathering, Trainer saves DeepSpeed's checkpoint
    ],
)
def test_weights_and_schedule_continue_from_a_checkpoint_of_the_model_only(harness, words, has_optimizer):
    """Without gradients, a new optimizer keeps the loaded weights, unless its own copy of them is stale."""

    def mute():
        shutil.copytree(harness.project / "out/checkpoint-10", harness.folder / "loaded")
        (harness.project / "muted").touch()

    accepted = 'checkpoint.accept_loss=["optimizer", "loss"]'
    run, command = kill(harness, f"{words} model-only", 13, DISK, accepted, before=mute)
    assert findings(run) == ({10}, {"differs loss"} | (set() if has_optimizer else {"lost optimizer"}))
    assert rates(harness.project) == rates(harness.control(*command))
    if not has_optimizer:
        assert same_tensors(
            weights(harness.project / "out/checkpoint-24"), weights(harness.folder / "loaded")
        )


@slow
def test_a_loop_under_fsdp2_loses_no_step_also_through_a_flush(harness):
    run, command = kill(harness, "fsdp", 13, MEMORY, STOP, program="snapshot_loop.py")
    gate = harness.gate(17)
    harness.ciuic("resume", run.id, "--set=supervisor.max_failures=5")
    run.wait_at(gate, 2)
    run.wait_for_snapshot(17)
    gate.kill()
    run.wait_for_end()
    assert events(harness.project) == events(harness.control(*command))
    assert findings(run) == ({13, 17}, set())


@slow
def test_dcp_loads_replicated_and_uneven_shards_and_values_that_grow(tmp_path):
    launcher = (*TORCHRUN[:-1], "--nproc_per_node=4")
    subprocess.run([sys.executable, *launcher, PROGRAMS / "dcp_ranks.py", tmp_path], check=True, timeout=600)
    errors = [(tmp_path / f"error-{rank}").read_text() for rank in range(4)]
    assert ["another rank" in text for text in errors] == [True, False, True, True]
