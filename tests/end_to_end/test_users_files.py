"""The program's files stay where it has put them, and its saves fit as they do without ciuic."""

import sys

import pytest

from contract.journaling._events import CheckpointSeen
from contract.journaling._warnings import Warned
from tests.disks import small_disk

slow = pytest.mark.slow


def tree(folder):
    return {str(it.relative_to(folder)): it.is_file() and it.read_bytes() for it in folder.rglob("*")}


@pytest.mark.parametrize("marker", ["/state.json", pytest.param("", marks=slow)])
@pytest.mark.parametrize("resume", ['resume_args=["{checkpoint}"]', pytest.param("resume=self", marks=slow)])
def test_results_beside_the_checkpoints_survive_a_restart_and_rm(harness, marker, resume):
    harness.add("step_folders.py")
    saved, gate = harness.gate(21), harness.gate(37)
    settings = [f"checkpoint.foreign_glob=out/step-*{marker}", f"checkpoint.{resume}"]
    run = harness.run(sys.executable, "train.py", settings=settings)
    harness.supervise()
    run.wait(lambda: saved.arrivals() and 20 in [it.step for it in run.events(CheckpointSeen)], "the save")
    saved.open()
    run.wait(gate.arrivals, "step 37")
    gate.kill()
    run.wait_for_end()
    run.wait(lambda: harness.ciuic("rm", run.id, check=False).returncode == 0, "the removal")
    assert tree(harness.project / "out") == tree(harness.control(sys.executable, "train.py") / "out")


@pytest.mark.parametrize("megabytes", [15, pytest.param(25, marks=slow), pytest.param(45, marks=slow)])
def test_a_program_that_deletes_its_checkpoint_to_make_room_gets_that_room(harness, megabytes):
    harness.add("tight_disk.py")
    gates = [harness.gate(step) for step in (1, 2, 3)]
    (out := harness.project / "out").mkdir()
    with small_disk(out, megabytes):
        settings = ["checkpoint.foreign_glob=out/step-*.bin", "checkpoint.resume=self"]
        run = harness.run(sys.executable, "train.py", settings=settings)
        harness.supervise()
        for count, gate in enumerate(gates, 1):
            run.wait(lambda count=count: len(run.events(CheckpointSeen)) == count, "the save")
            assert len(list(out.iterdir())) == 1
            gate.open()
        run.wait_for_end()
        assert not run.history().faults
        assert not run.events(Warned)
        assert tree(out) == tree(harness.control(sys.executable, "train.py") / "out")


@slow
@pytest.mark.parametrize(
    ("kind", "megabytes"), [("accelerate", 4), ("accelerate", 10), ("trainer", 7), ("lightning", 7)]
)
def test_a_librarys_rotation_fits_and_leaves_only_its_own_files(harness, kind, megabytes):
    harness.add("large_saves.py")
    (out := harness.project / "out").mkdir()
    with small_disk(out, megabytes):
        run = harness.run(sys.executable, "train.py", kind, "1")
        harness.supervise()
        run.wait_for_end()
        assert not run.history().faults
        alone = tree(harness.control(sys.executable, "train.py", kind, "1") / "out")
        run.wait(lambda: not list(out.glob(".ciuic-*")), "the removal of the links")
        assert tree(out).keys() == alone.keys()
