"""Snapshots before the first save or evaluation, the end and a failed step. The interval alone would take none."""

import json
import re
import sys
from pathlib import Path

import pytest

from ciuic.messages import code_of
from ciuic_hook.shared.saves.ledger import Kind
from tests.ciuic_hook.resume.test_snapshots import (
    LIGHTNING,
    LOOP,
    TORCHRUN,
    TRAINER,
    assert_same_files,
    events,
    python_of,
    unsupervised,
)
from tests.disks import fill, small_disk
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]
slow = pytest.mark.slow


@pytest.fixture
def starts(make_starts):
    return make_starts(snapshots=True, memory_interval_steps=1000)


def once_each(folder):
    """The line that is logged before a failed save is logged again."""
    return list(dict.fromkeys(events(folder)))


def resumed(starts):
    return starts.record["step"], starts.record["tier"]


@pytest.mark.parametrize(
    ("python", "words", "places"),
    [
        ("", (TRAINER, "evaluating"), "save-10"),
        pytest.param("", (TRAINER, "evaluating"), "evaluate-5 save-10 end-24", marks=slow),
        pytest.param("", (TRAINER,), "evaluate-16 save-24", marks=slow),
        pytest.param("", (TRAINER, "unsaved"), "evaluate-24 end-24", marks=slow),
        pytest.param("", (TRAINER, "evaluating", "stopping"), "evaluate-15 end-15", marks=slow),
        pytest.param("", (*TORCHRUN, TRAINER), "evaluate-8 save-10 evaluate-16 save-24", marks=slow),
        pytest.param("", (*TORCHRUN, TRAINER, "zero2", "evaluating"), "evaluate-5 save-10", marks=slow),
        pytest.param("", (TRAINER, "lora", "evaluating"), "save-10", marks=slow),
        pytest.param(
            "CIUIC_TRANSFORMERS4_PYTHON", (TRAINER, "evaluating"), "evaluate-5 save-10 end-24", marks=slow
        ),
    ],
    ids=lambda value: "-".join(map(str, value[1:])).rpartition("/")[2] if isinstance(value, tuple) else value,
)
def test_a_trainer_repeats_the_evaluation_or_save_that_failed_and_no_step(
    starts, tmp_path, python, words, places
):
    command, found = (python_of(python), *words), []
    for place in (*places.split(), ""):
        failed_before = {"CIUIC_FAILED_STEP": "15"} if place == "evaluate-15" else {}  # it is not the first
        code, output = starts.execute(*command, FAIL=place, **failed_before)
        assert bool(code) == bool(place)
        assert "no snapshots for now" not in output
        found += re.findall(r"resuming from a snapshot in memory \(step (\d+)", output)
    assert found == re.findall(r"\d+", places)
    assert all(
        not any(item.source[key] for key in ("lost", "differs")) for item in starts.entries(Kind.CHECKED)
    )
    expected = unsupervised(tmp_path, command)
    assert once_each(starts.work) == once_each(expected)
    assert_same_files(starts.work / "out", expected / "out")
    states = [
        sorted((folder / "out").glob("*/trainer_state.json"))[-1:] for folder in (starts.work, expected)
    ]
    logs = [[json.loads(path.read_text())["log_history"] for path in paths] for paths in states]
    ours, theirs = (
        [(row["step"], row.get("loss"), row.get("eval_loss")) for log in item for row in log] for item in logs
    )
    assert ours == theirs


@slow
@pytest.mark.parametrize(
    ("words", "place", "step"),
    [
        ((TRAINER, "evaluating"), "evaluate-15", 10),
        ((TRAINER, "evaluating"), "save-20", 10),
        ((LOOP,), "save-20", 10),
        ((TRAINER, "evaluating", "model-only"), "save-20", 20),
        ((TRAINER, "evaluating", "counting"), "save-20", 20),
        ((TRAINER, "evaluating", "extra"), "save-20", 20),
    ],
)
def test_later_ones_get_no_snapshot_unless_the_programs_saves_may_lack_state(starts, words, place, step):
    assert starts.execute(sys.executable, *words, FAIL=place)[0]
    starts.execute(sys.executable, *words, DIE="21")
    assert resumed(starts)[0] == step


RELIABLE = {"CIUIC_TRAINED_S": str(10**12)}  # no snapshot is due once its cost is known


@pytest.mark.parametrize(
    "words",
    [
        (TRAINER, "evaluating"),
        pytest.param((*TORCHRUN, TRAINER, "evaluating"), marks=slow),
        pytest.param((LOOP,), marks=slow),
    ],
    ids=["trainer", "ranks", "loop"],
)
def test_a_program_that_saves_more_often_gets_its_memory_back(make_starts, tmp_path, words):
    starts, command = make_starts(snapshots=True), (sys.executable, *words)
    assert starts.execute(*command, DIE="22", SAVE_STEPS="4", **RELIABLE)[0]
    wait_for(lambda: not starts.servers.report("0").held_bytes, 30, "the memory")
    assert code_of(starts.servers.report("0").reason) == "snapshot_program.saves_often"
    assert (starts.execute(*command, SAVE_STEPS="4")[0], resumed(starts)) == (0, (20, "disk"))
    assert not starts.record["fallback"]
    assert once_each(starts.work) == once_each(unsupervised(tmp_path, command, SAVE_STEPS="4"))


@pytest.mark.parametrize(
    ("words", "places"),
    [
        ((TRAINER, "sampling", "evaluating"), "on_save-8 12 20"),
        ((TRAINER, "sampling"), "on_epoch_end-16 16"),
        pytest.param((TRAINER, "sampling"), "on_save-16 on_save-24", marks=slow),
        pytest.param((TRAINER, "sampling", "each-epoch"), "on_save-16 18", marks=slow),
        pytest.param((*TORCHRUN, TRAINER, "sampling"), "on_save-12 on_epoch_end-16", marks=slow),
        pytest.param((TRAINER, "sampling", "evaluating", "stopping"), "on_save-20", marks=slow),
        ((LIGHTNING, "validating"), "4 evaluate-10 16 evaluate-18"),
        ((LIGHTNING, "validating"), "evaluate-8 evaluate-24"),
    ],
    ids=[
        "on_save",
        "epoch's end",
        "last saves",
        "epoch's save",
        "two ranks",
        "early stop",
        "validation",
        "epoch",
    ],
)
def test_a_resume_from_disk_includes_what_follows_the_save(make_starts, tmp_path, words, places):
    starts, command = make_starts(), (sys.executable, *words)
    for place in (*places.split(), ""):
        assert bool(starts.execute(*command, DIE=place, SAVE_STEPS="4")[0]) == bool(place)
    assert once_each(starts.work) == once_each(unsupervised(tmp_path, command, SAVE_STEPS="4"))


@slow
def test_an_old_trainer_resumes_from_before_an_interrupted_save(make_starts, tmp_path):
    starts, command = make_starts(), (python_of("CIUIC_OLD_PYTHON"), TRAINER, "sampling")
    assert starts.execute(*command, DIE="on_save-8", SAVE_STEPS="4")[0]
    assert (starts.execute(*command, SAVE_STEPS="4")[0], resumed(starts)) == (0, (4, "disk"))
    assert once_each(starts.work) == once_each(unsupervised(tmp_path, command, SAVE_STEPS="4"))


@slow
def test_the_end_gets_a_snapshot_after_the_memory_was_freed(make_starts):
    starts, command = make_starts(snapshots=True), (sys.executable, TRAINER, "evaluating")
    assert starts.execute(*command, FAIL="save-24", SAVE_STEPS="4", **RELIABLE)[0]
    assert (starts.execute(*command, SAVE_STEPS="4")[0], resumed(starts)) == (0, (24, "memory"))


def test_saves_without_the_optimizer_do_not_replace_snapshots(make_starts):
    starts, command = make_starts(snapshots=True), (sys.executable, TRAINER, "model-only")
    assert starts.execute(*command, DIE="22", SAVE_STEPS="4", **RELIABLE)[0]
    assert (starts.execute(*command, SAVE_STEPS="4")[0], resumed(starts)) == (0, (20, "memory"))


@slow
def test_the_save_that_a_resume_has_repeated_is_as_good_as_any(make_starts, tmp_path):
    """It is written before the resume has fetched a batch, and beside the flushed snapshot."""
    starts, command = (
        make_starts(snapshots=True, memory_interval_steps=1000),
        (sys.executable, TRAINER, "evaluating"),
    )
    assert starts.execute(*command, FAIL="save-10")[0]
    starts.servers.flush()
    assert (starts.work / "out/ciuic-checkpoint-10/trainer_state.json").exists()
    starts.new_attempt()
    assert starts.execute(*command, DIE="11")[0]
    starts.new_attempt()
    assert (starts.execute(*command)[0], resumed(starts)) == (0, (10, "disk"))
    assert not (starts.work / "out/ciuic-checkpoint-10").exists()
    assert starts.entries(Kind.SAVED)[1].path.endswith("out/checkpoint-10")
    assert once_each(starts.work) == events(unsupervised(tmp_path, command))


@slow
def test_a_kill_after_a_save_repeats_neither_it_nor_the_evaluation(starts, tmp_path):
    command = (sys.executable, TRAINER, "evaluating")
    assert starts.execute(*command, DIE="10")[0]
    assert (starts.execute(*command)[0], resumed(starts)) == (0, (10, "memory"))
    assert events(starts.work) == events(unsupervised(tmp_path, command))


@slow
@pytest.mark.parametrize("step", [10, 24])
def test_a_loop_repeats_the_save_that_failed_and_no_step(starts, tmp_path, step):
    command = (sys.executable, LOOP)
    assert starts.execute(*command, FAIL=f"save-{step}")[0]
    assert bool(starts.execute(*command, DIE=str(step + 1))[0]) == (step < 24)
    assert resumed(starts) == (step, "memory")
    starts.new_attempt()
    assert (starts.execute(*command)[0], resumed(starts)) == (0, (step, "disk"))
    assert once_each(starts.work) == events(unsupervised(tmp_path, command))


@slow
@pytest.mark.parametrize(("step", "expected"), [(7, (7, "memory")), (15, (8, "disk")), (23, (23, "memory"))])
def test_lightning_has_a_snapshot_of_the_step_before_the_first_save_and_the_end(starts, step, expected):
    assert starts.execute(sys.executable, LIGHTNING, DIE=str(step))[0]
    assert (starts.execute(sys.executable, LIGHTNING)[0], resumed(starts)) == (0, expected)


@slow
@pytest.mark.parametrize("program", [LOOP, LIGHTNING], ids=["loop", "lightning"])
def test_a_restart_has_a_snapshot_of_the_step_before_the_one_that_failed(starts, program):
    assert starts.execute(sys.executable, program, DIE="13", CIUIC_FAILED_STEP="13")[0]
    assert (starts.execute(sys.executable, program)[0], resumed(starts)) == (0, (13, "memory"))


def test_on_a_full_disk_the_snapshot_goes_to_the_run_directory_until_the_next_save(starts, tmp_path):

    command, out = (sys.executable, LOOP), starts.work / "out"
    out.mkdir()
    with small_disk(out, 1):
        assert starts.execute(*command, DIE="13", CIUIC_FAILED_STEP="13")[0]
        fill(out / "ballast")
        starts.servers.flush()
        rescued = Path(starts.entries(Kind.SAVED)[-1].path)
        assert rescued.is_relative_to(starts.run.path / "protected")
        assert not any(path.stat().st_mode & 0o077 for path in (rescued, starts.run.path / "protected"))
        assert sorted(path.name for path in out.glob("*step*")) == ["step-10"]
        (out / "ballast").unlink()
        starts.new_attempt()
        assert (starts.execute(*command)[0], resumed(starts)) == (0, (13, "disk"))
        assert not rescued.exists()
        expected = unsupervised(tmp_path, command)
        assert events(starts.work) == events(expected)
