"""A run survives a failure that ciuic's snapshots or parking cause, and says what it goes without."""

import sys
from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol import heartbeat
from ciuic.formats.protocol.control import read_control
from tests.end_to_end.test_several_nodes import TRAIN, Job, have_snapshots
from tests.end_to_end.test_snapshot_policy import alert_with

pytestmark = [pytest.mark.train, pytest.mark.timeout(300)]

SETTINGS = ["checkpoint.memory_interval_steps=1", "supervisor.max_failures=1", 'alerts.wecom.language="en"']
OOM = """
    if step == 7 and os.environ.get("CIUIC_GENERATION") == "1":
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
"""
NOT_IF_PARKED = """
import posix
if posix.getppid() != os.getppid():
    raise RuntimeError("this library does not work in a fork")
"""


def start(harness, after: str, lines: str):
    harness.add("snapshot_loop.py")
    script = harness.project / "train.py"
    script.write_text(script.read_text().replace(after, after + lines, 1))
    run = harness.run(sys.executable, "train.py", settings=SETTINGS)
    harness.supervise()
    return run


def assert_undisturbed(harness, run) -> None:
    run.wait_for_end()
    assert len(run.events(ev.Judged)) == 1
    control = harness.control(sys.executable, "train.py")
    assert (harness.project / "events").read_text() == (control / "events").read_text()


@pytest.mark.slow
def test_after_a_gpu_oom_the_run_resumes_from_its_snapshot_and_takes_no_more(harness) -> None:
    before, later = harness.gate(7, generation=1), harness.gate(15)
    run = start(harness, "gate.reach(step)", OOM)
    run.wait_at(before)
    run.wait_for_snapshot(7)
    before.open()
    run.wait_at(later)
    run.wait(lambda: run.status()["snapshots"]["problems"], "snapshots that are off")
    shown = " ".join(harness.ciuic("status", run.id, "--lang", "en").stdout.split())
    assert "Resumed at step 7, from memory" in shown
    assert "stay off until the run is next resumed" in shown
    assert "snapshots may have caused this" in alert_with(harness, "restart in place")
    later.open()
    assert_undisturbed(harness, run)
    assert [path.name for path in run.directory.path.glob("attempts/*/snapshots/taken-*")] == ["taken-g0001"]


def test_a_script_that_fails_when_it_is_parked_starts_again_without(harness) -> None:
    gate = harness.gate(3)
    run = start(harness, "import torch", NOT_IF_PARKED)
    run.wait_at(gate)
    assert "no ranks are parked" in " ".join(harness.ciuic("status", run.id, "--lang", "en").stdout.split())
    assert "parks no ranks" in alert_with(harness, "restart in place")
    gate.open()
    assert_undisturbed(harness, run)


def test_a_script_that_cannot_resume_is_not_started_again_once_it_has_written(harness) -> None:
    run = start(
        harness, "import torch", '\nopen("cache", "a").write("half")\nraise ValueError("a bad row")\n'
    )
    run.wait(lambda: run.history().state.final, "the end")
    assert (run.history().state, (harness.project / "cache").read_text()) == ("failed", "half")
    assert "ValueError" in alert_with(harness, "job.warm=false")


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
def test_a_container_that_is_killed_near_its_memory_limit_is_replaced_without_snapshots(
    harness, count
) -> None:
    """It has no limit here, so the test changes its last heartbeat."""
    harness.add("snapshot_loop.py")
    job = Job(
        harness, *(TRAIN if count > 1 else (sys.executable, "train.py")), count=count, settings=SETTINGS
    )
    gate, later = job.hold(8), harness.gate(15)
    job.wait(lambda: have_snapshots(job), "snapshots")
    job.nodes[lost := job.supervising() if count > 1 else 0].kill()
    path = job.run.directory.attempt(1).beat(str(lost))
    beat = heartbeat.decode(path.read_bytes())
    report = beat.health["snapshots"] | {"held_bytes": 10**9, "near_limit": True}
    path.write_bytes(heartbeat.encode(replace(beat, health=beat.health | {"snapshots": report})))
    job.start(lost)
    job.wait(job.causes, "the verdict")
    gate.open()
    job.reach(later)
    assert read_control(job.run.directory).after_oom
    later.open()
    assert job.exit_codes() == [0] * count
    assert job.causes() == ["node-failure"]
