"""No automatic start runs edited code, and `ciuic resume` accepts it."""

import os
import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.code import read_code
from tests.waiting import wait_for

PROGRAM = """
import gate
from ciuic_progress import Phase, page_from_environment
import model
page = page_from_environment()
for step in range(9):
    page.mark(step=step, phase=Phase.FORWARD)
    open("log.json", "a").write("step")
    gate.reach(step)
"""
EDIT = "\nopen('edited', 'w').close()\n"


def kill_rank(run, gate):
    del run
    gate.kill()


def lose_job(run, gate):
    for agent in run.agents(1):
        os.kill(agent.pid, signal.SIGKILL)
    run.wait(lambda: run.history().at[0] > 1, "the next job")
    gate.open()


@pytest.mark.parametrize("fault", [kill_rank, pytest.param(lose_job, marks=pytest.mark.slow)])
def test_an_edited_module_stops_the_run_until_it_is_resumed(harness, fault):
    project = harness.project
    *timed, gate, _ = map(harness.gate, range(1, 8))
    for name, text in {"train.py": PROGRAM, "model.py": "", "plots.py": "", "log.json": ""}.items():
        (project / name).write_text(text)
    settings = ["run.steps=9", "checkpoint.resume=self"]
    run = harness.run(sys.executable, "train.py", "log.json", settings=settings)
    harness.supervise()
    for earlier in timed:  # the agent has to see some steps pass
        run.wait_at(earlier)
        earlier.open()
    run.wait_at(gate)
    # A healthy program is not described as starting, although each command sees it for the first time.
    assert run.status()["reason_code"] == "detect.training_to_target"
    run.wait(lambda: str(project / "model.py") in read_code(run.directory), "the record of the import")
    for name in ("model.py", "plots.py"):
        (project / name).write_text(EDIT)
    fault(run, gate)
    assert run.wait_for_end("failed").reason.args == {"files": "model.py"}
    (alert,) = (item for item in run.events(ev.AlertQueued) if item.severity == "critical")
    assert "model.py" in alert.text["en"]
    assert f"ciuic resume {run.id}" in alert.text["en"]
    wait_for(lambda: run.history().newest.ended)
    last = harness.ciuic("explain", run.id).stdout.splitlines()[-1]
    assert last.startswith("Next: put the files back")
    assert f"resume {run.id}" in last
    harness.gates[-1].open()
    assert not (project / "edited").exists()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert (project / "edited").exists()


@pytest.mark.slow
@pytest.mark.train
def test_the_stop_after_a_warm_restart_loses_no_step(harness):
    harness.add("snapshot_loop.py")
    script, first, second = harness.project / "train.py", harness.gate(4), harness.gate(7)
    run = harness.run(sys.executable, "train.py", settings=["checkpoint.memory_interval_steps=1"])
    harness.supervise()
    run.wait_at(first)
    first.kill()
    run.wait_at(second)
    run.wait_for_snapshot(7)
    assert run.history().newest.newest.warm
    original = script.read_text()
    script.write_text(EDIT + original)
    second.kill()
    stopped = run.wait_for_end("failed")
    assert stopped.reason.args == {"files": "train.py"}
    run.wait(lambda: run.history().saved_step == 7, "the snapshot on disk")
    script.write_text(original)
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    control = harness.control(sys.executable, "train.py")
    assert (harness.project / "events").read_text() == (control / "events").read_text()
    assert not (harness.project / "edited").exists()
