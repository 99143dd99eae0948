"""A save that will not fit is announced while there is time to make room, on a real small disk."""

import shutil
import sys

import pytest

from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.journal.events import CheckpointSeen
from ciuic.formats.journal.warnings import Warned
from ciuic.messages.compose import byte_count
from tests.disks import small_disk
from tests.end_to_end.conftest import RECIPE
from tests.end_to_end.small import SMALL

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(600)]

SIZE = 3_000_000


@pytest.fixture
def out(harness):
    (folder := harness.project / "out").mkdir()
    with small_disk(folder, 32):
        yield folder


def leave(folder, room):
    """So many bytes are free afterwards."""
    (folder / "ballast").unlink(missing_ok=True)
    (folder / "ballast").write_bytes(bytes(shutil.disk_usage(folder).free - int(room)))


def start(harness, kind, kept):
    harness.add("large_saves.py")
    run = harness.run(sys.executable, "train.py", kind, str(kept))
    harness.supervise()
    return run


def warning(run, topic):
    return run.wait(lambda: run.history().warnings.get(topic), f"the warning {topic}").reason


def assert_fits(run, gate):
    """Once the save before this gate is recorded, and the agent has measured."""
    run.wait_at(gate)
    saved = (gate.step - 1) // 10 * 10
    run.wait(lambda: saved in [item.step for item in run.events(CheckpointSeen)], f"checkpoint {saved}")
    run.wait(lambda: run.heartbeats()[0].health.get("disk") == {}, "a forecast")
    run.settle()
    assert not run.history().warnings


def test_the_warning_names_the_room_and_is_withdrawn(harness, out):
    gate = harness.gate(11)
    leave(out, 1.6 * SIZE)
    run = start(harness, "keep", 2)
    reason = warning(run, "disk")
    assert reason.startswith(f"the save at step 20 will fail: {out} has")
    assert reason.args["room"] == byte_count(shutil.disk_usage(out).free)
    assert reason in run.status()["warning"]
    (out / "ballast").unlink()
    run.wait(lambda: not run.history().warnings, "the withdrawal")
    gate.open()
    run.wait_for_end()
    assert [bool(item.reason) for item in run.events(Warned)] == [True, False]


@pytest.mark.parametrize(
    ("kind", "kept"), [("trainer", 0), ("trainer", 3), ("lightning", 0), ("lightning", 3), ("keep", 2)]
)
def test_the_whole_run_is_forecast_at_the_first_save(harness, out, kind, kept):
    first, second = harness.gate(11), harness.gate(21)
    leave(out, 2.6 * SIZE)
    run = start(harness, kind, kept)
    reason = warning(run, "disk_later")
    assert reason.startswith("the save at step 30 will fail")
    needed = run.heartbeats()[0].health["disk"]["needed"]
    assert needed == pytest.approx((2 if kind == "keep" else 3) * SIZE, rel=0.02)
    assert reason.args["total"] == byte_count(needed)
    assert "disk" not in run.history().warnings
    first.open()
    assert warning(run, "disk").startswith("the save at step 30 will fail")
    (out / "ballast").unlink()
    run.wait(lambda: not run.history().warnings, "the withdrawal")
    second.open()
    run.wait_for_end()


@pytest.mark.parametrize(("kind", "kept"), [("trainer", 1), ("trainer", 2), ("lightning", 2), ("keep", 2)])
def test_rotation_that_fits_gives_no_warning(harness, out, kind, kept):
    gates = [harness.gate(step) for step in (11, 21, 31)]
    leave(out, (kept + 1.6) * SIZE)
    run = start(harness, kind, kept)
    for gate in gates:
        assert_fits(run, gate)
        gate.open()
    run.wait_for_end()
    assert not run.events(Warned)


def test_the_built_in_trainer_counts_keep_last(harness, corpus):
    gate, saves = harness.gate(19), ("checkpoint.interval_steps=10", "checkpoint.keep_last=2")
    with small_disk(harness.root.path, 256):
        run = harness.train(RECIPE, *SMALL, f"data.path={corpus}", "run.steps=100", *saves)
        harness.supervise()
        assert_fits(run, gate)
        size = examine(directories(run.directory)[0], deep=False).manifest.size
        leave(harness.root.path, 1.5 * size)
        assert warning(run, "disk_later").startswith("the save at step 30 will fail")
        (harness.root.path / "ballast").unlink()
        run.wait(lambda: not run.history().warnings, "the withdrawal")
        harness.ciuic("cancel", run.id)


def test_the_checkpoint_before_a_rise_of_the_loss_never_takes_the_room_of_a_save(harness, out):
    leave(out, 3.6 * SIZE)
    harness.add("large_saves.py")
    run = harness.run(sys.executable, "train.py", "keep", "2", "rising")
    harness.supervise()
    run.wait_for_end()
    assert not run.history().faults
