"""The run directory's disk is full and the output's is not. The job ends, and then space returns."""

import os
import signal
import sys

import pytest

from tests.disks import fill, small_disk
from tests.harness.harness import Harness
from tests.harness.run import is_running
from tests.waiting import wait_for

SLOW = pytest.mark.slow


@pytest.fixture
def harness(tmp_path):
    (tmp_path / "runs").mkdir()
    with small_disk(tmp_path / "runs", 16), Harness(tmp_path) as made:
        yield made


@pytest.mark.parametrize(
    ("program", "full_at", "end"),
    [
        ("snapshot_loop.py", 12, "time limit"),
        pytest.param("snapshot_loop.py", 2, "killed", marks=SLOW),
        pytest.param("snapshot_loop.py", 12, "completed", marks=SLOW),
        pytest.param("snapshot_trainer.py", 12, "time limit", marks=SLOW),
    ],
)
def test_no_save_is_forgotten(harness, program, full_at, end):
    harness.add(program)
    early, late = harness.gate(full_at, attempt=1), harness.gate(21, attempt=1)
    run = harness.run(sys.executable, "train.py")
    harness.supervise()
    run.wait_at(early)
    (agent,) = (beat.pid for beat in run.heartbeats())
    fill(ballast := harness.root.path / ".ballast")
    early.open()
    late.wait()
    if end == "killed":
        os.kill(agent, signal.SIGKILL)
        wait_for(lambda: not late.held(), what="the end of the rank")
    elif end == "time limit":
        os.kill(agent, signal.SIGUSR1)
        os.kill(late.pid(), signal.SIGUSR1)  # the one that the agent forwards may arrive after the last step
    late.open()
    wait_for(lambda: not is_running(agent), 120, "the end of the agent")
    ballast.unlink()
    run.wait_for_end()
    lines = (harness.project / "events").read_text().splitlines()
    steps = [line.split()[1] for line in lines if line.startswith("loss")]
    assert len(steps) - len(set(steps)) == (end == "killed")  # the one after the save of step 20
    wait_for(lambda: not [*harness.project.rglob(".ciuic-*")], what="the removal of the store")
    assert run.status()["newest_checkpoint"]["step"] == 24
