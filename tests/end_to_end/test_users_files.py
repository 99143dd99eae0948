"""The program's files stay where it has put them, and its saves fit as they do without ciuic."""

import sys

import pytest
import torch

from ciuic.formats.journal.events import CheckpointSeen
from ciuic.formats.journal.warnings import Warned
from ciuic.messages import code_of
from tests.disks import small_disk
from tests.waiting import wait_for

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
    wait_for(lambda: harness.ciuic("rm", run.id, check=False).returncode == 0, what="the removal")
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


def test_a_script_that_clears_its_folder_continues_and_keeps_its_earlier_checkpoints(harness):
    harness.add("snapshot_loop.py")
    command, gate = ("bash", "-c", f"rm -rf out; {sys.executable} train.py"), harness.gate(22)
    run = harness.run(*command, settings=["checkpoint.memory=false"])
    harness.supervise()
    run.wait_at(gate)
    before, restarted = tree(harness.project / "out"), harness.gate(21, generation=2)
    gate.kill()
    run.wait_at(restarted)
    assert tree(harness.project / "out") == before
    restarted.open()
    run.wait_for_end()
    wait_for(lambda: harness.ciuic("rm", "--ended", check=False) and not run.directory.path.exists())


@slow
def test_a_checkpoint_that_is_edited_during_a_pause_is_used_once_the_user_has_confirmed_it(harness):
    harness.add("snapshot_loop.py")
    gate, run = harness.gate(12), harness.run(sys.executable, "train.py")
    harness.supervise()
    run.wait_at(gate)
    run.pause_at(gate)
    run.wait_for_state("paused")
    folder = max((harness.project / "out").iterdir(), key=lambda it: it.stat().st_mtime)
    states = torch.load(path := folder / "rank-0.pt", weights_only=False)
    states["totals"]["loss"] = 1000.0
    torch.save(states, path.with_name("edited"))
    path.with_name("edited").replace(path)
    harness.ciuic("resume", run.id)
    assert code_of(run.wait_for_end("failed").reason) == "resume.edited"
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert float((harness.project / "events").read_text().split()[-1]) > 1000
