"""Training with the 64 MiB /dev/shm of Docker and Kubernetes, in a mount namespace."""

import shutil
import subprocess
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.snapshots.report import snapshot_report
from tests.end_to_end.conftest import RECIPE
from tests.end_to_end.small import SMALL

SIZE = 64 << 20
SNAPSHOTS = "checkpoint.memory_interval_steps=1"
LOOP = """
import ciuic_progress, gate, torch

model = torch.nn.Linear(3000, 3000)
optimizer = torch.optim.AdamW(model.parameters())
state = ciuic_progress.keep(model=model, optimizer=optimizer, folder="out", save_steps=100)
for step in state.steps(5):
    gate.reach(step)
    optimizer.zero_grad()
    (loss := model(torch.ones(3000)).square().mean()).backward()
    optimizer.step()
    state.report(loss)
"""


@pytest.fixture
def python(tmp_path):
    """An interpreter that has such a /dev/shm, as has the job that it starts."""
    inside = f'mount -t tmpfs -o size={SIZE},noexec shm /dev/shm && exec "$@"'
    path = tmp_path / "python"
    path.write_text(f"#!/bin/sh\nexec unshare --mount sh -c '{inside}' sh '{sys.executable}' \"$@\"\n")
    path.chmod(0o755)
    if subprocess.run([path, "-V"], capture_output=True, check=False).returncode:
        pytest.skip("needs root, to mount a tmpfs")
    return path


def recover(harness, run, gate, ranks):
    """Kills a rank at the gate. Returns the bytes of the snapshots."""
    harness.supervise()
    run.wait_at(gate, ranks)
    run.wait_for_snapshot(gate.step)
    usage = shutil.disk_usage(f"/proc/{gate.pid()}/root/dev/shm")
    assert usage.total == SIZE
    assert usage.used < SIZE / 16
    held = snapshot_report(run.heartbeats()[0]).held_bytes
    gate.kill()
    run.wait_for_end()
    resumed = run.events(ev.GenerationResumed)[-1]
    assert (resumed.attempt, resumed.generation, resumed.step) == (1, 2, gate.step)
    return held


def test_a_loop_with_a_larger_state_is_warned_and_resumes_from_its_snapshot(harness, python):
    (harness.project / "train.py").write_text(LOOP)
    gate = harness.gate(3)
    run = harness.run(sys.executable, "train.py", settings=[SNAPSHOTS], python=python)
    assert recover(harness, run, gate, 1) > SIZE
    log = harness.ciuic("logs", run.id).stdout
    assert all(words in log for words in ("/dev/shm has only 64 MiB", "--shm-size", "medium: Memory"))


@pytest.mark.slow
def test_two_ranks_of_the_built_in_trainer_resume_from_their_snapshot(harness, python, corpus):
    gate = harness.gate(5)
    run = harness.train(RECIPE, *SMALL, f"data.path={corpus}", "run.steps=8", SNAPSHOTS, python=python)
    recover(harness, run, gate, 2)
