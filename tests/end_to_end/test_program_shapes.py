"""Programs with save code, callbacks and parameters of their own end as they do without ciuic, or are stopped."""

import json
import os
import signal
import sys

import pytest

from ciuic.formats.checkpoints.manifest import read_resumes
from ciuic.formats.journal import events as ev
from ciuic.messages import code_of
from tests.harness.harness import TORCHRUN
from tests.matrix import cases

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]
slow = pytest.mark.slow
MEMORY, DISK = "checkpoint.memory_interval_steps=1", "checkpoint.memory=false"


def start(harness, shapes, *settings, launcher=()):
    program, *names = shapes.split()
    harness.add(f"shapes_{program}.py")
    command = (sys.executable, *launcher, "train.py", *names)
    run = harness.run(*command, settings=settings)
    harness.supervise()
    return run, command


def assert_same_result(harness, run, command):
    run.wait_for_end()
    ours, control = (
        json.loads((at / "result.json").read_text()) for at in (harness.project, harness.control(*command))
    )
    assert ours == control
    assert " is off in process " not in run.log()


def resumed(run):
    return [step for _, step in sorted(read_resumes(run.directory).items())][1:]


@pytest.mark.parametrize(
    "shapes",
    cases(
        ["trainer merging save_calls", "lightning shrinking counted_saves"],
        default=["trainer merging save_calls"],
    ),
)
def test_snapshots_run_no_save_code_of_the_program(harness, shapes):
    gate = harness.gate(6, "subclass")
    run, command = start(harness, shapes, MEMORY)
    if "save_calls" in shapes:
        run.wait_at(gate)
        run.wait_for_snapshot(6)
        gate.open()
    assert_same_result(harness, run, command)
    assert not resumed(run)


@pytest.mark.parametrize(
    "shapes",
    cases(
        [
            *(
                f"trainer {name}"
                for name in (
                    "unfrozen",
                    "merging",
                    "renamed_keys",
                    "added_adapter",
                    "stages",
                    "smaller_batches",
                )
            ),
            *("lightning shrinking outside", "lightning best", "loop"),
        ],
        default=["trainer unfrozen"],
    ),
)
def test_a_resume_from_memory_changes_no_result(harness, shapes):
    gate = harness.gate(6)
    run, command = start(harness, shapes, MEMORY)
    run.wait_at(gate)
    run.wait_for_snapshot(6)
    gate.kill()
    assert_same_result(harness, run, command)
    assert resumed(run) == [6]
    assert run.status()["resumed"]["check"]["result"] == "verified"


@slow
@pytest.mark.parametrize("shape", ["unfrozen", "prompt_encoder", "rounding", "prunes"])
def test_a_save_on_request_holds_the_whole_state(harness, shape):
    gate = harness.gate(6)
    run, command = start(harness, f"trainer {shape}", DISK)
    run.wait_at(gate)
    os.kill(gate.pid(), signal.SIGUSR1)
    gate.open()
    assert_same_result(harness, run, command)
    assert resumed(run) == [7]
    assert not list(harness.project.rglob(".ciuic-*"))


@slow
def test_a_flushed_snapshot_holds_every_trained_parameter(harness):
    gate = harness.gate(6)
    run, command = start(harness, "trainer unfrozen", MEMORY, "supervisor.max_failures=1")
    run.wait_at(gate)
    run.wait_for_snapshot(6)
    gate.kill()
    run.wait_for_end("failed")
    assert (harness.project / "out/step/checkpoint-6").stat().st_mode & 0o777 == 0o700
    harness.ciuic("resume", run.id)
    assert_same_result(harness, run, command)
    assert (resumed(run), run.events(ev.GenerationResumed)[-1].tier) == ([6], "disk")


@slow
@pytest.mark.parametrize(
    ("shapes", "place", "ranks", "expected"),
    [
        ("trainer edits", (6, "step"), 1, 4),
        ("trainer edits", (6, "step"), 2, 4),
        ("trainer edits", (4, "editing"), 1, 0),
        ("trainer edits", (8, "callback"), 1, 4),
        ("trainer edits_later", (6, "step"), 1, 4),
        ("trainer renames", (6, "step"), 1, 4),
        ("trainer renames", (6, "step"), 2, 4),
        ("trainer prunes_sgd", (6, "step"), 1, 4),
        ("lightning edits", (6, "step"), 1, 4),
    ],
)
def test_what_a_callback_does_is_part_of_the_checkpoint(harness, shapes, place, ranks, expected):
    gate = harness.gate(*place)
    run, command = start(harness, shapes, DISK, launcher=TORCHRUN if ranks > 1 else ())
    run.wait_at(gate, ranks)
    gate.kill()
    assert_same_result(harness, run, command)
    assert resumed(run) == [expected]
    assert not (run.directory.path / "protected/incomplete").exists()


@slow
@pytest.mark.parametrize(("shape", "place"), [("edits", (4, "callback")), ("casts", (6, "step"))])
def test_a_checkpoint_counts_if_callbacks_have_not_touched_it_or_only_cast_it(harness, shape, place):
    gate = harness.gate(*place)
    run, _ = start(harness, f"trainer {shape}", DISK)
    run.wait_at(gate)
    gate.kill()
    run.wait_for_end()
    assert resumed(run) == [4]


def test_a_program_that_does_not_load_its_weights_is_stopped(harness):
    gate = harness.gate(6)
    run, _ = start(harness, "trainer exports", DISK)
    run.wait_at(gate)
    saved = {path: path.read_bytes() for path in harness.project.glob("out/*/*/*")}
    gate.kill()
    run.wait_for_end("failed")
    assert code_of(run.history().reason) == "resume.not_loaded"
    status = harness.ciuic("status", run.id).stdout
    assert "(last.weight, last.bias)" in status
    assert "Next: make the program load these weights" in status
    assert saved == {path: path.read_bytes() for path in harness.project.glob("out/*/*/*")}


@slow
def test_a_snapshot_whose_weights_were_not_loaded_gives_way_to_the_checkpoint(harness):
    gate = harness.gate(6)
    run, command = start(harness, "trainer ignores_snapshots", MEMORY)
    run.wait_at(gate)
    run.wait_for_snapshot(6)
    gate.kill()
    assert_same_result(harness, run, command)
    assert resumed(run) == [4]
