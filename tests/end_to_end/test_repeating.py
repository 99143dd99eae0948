"""Failures that come back, and jobs that end at a bad moment: the newest state is on disk afterwards."""

import os
import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from tests.disks import fill, small_disk
from tests.harness.harness import TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]
slow = pytest.mark.slow
RARELY = "checkpoint.memory_interval_steps=7"
ALWAYS = "checkpoint.memory_interval_steps=1"


def start(harness, *words, program="snapshot_trainer.py", launcher=(), settings=(RARELY,), **variables):
    harness.add(program)
    harness.variables |= variables
    run = harness.run(sys.executable, *launcher, "train.py", *words, settings=settings)
    harness.supervise()
    return run


def resumes(run):
    newest = {(item.attempt, item.generation): item for item in run.events(ev.GenerationResumed)}
    return [(item.step, item.tier) for item in newest.values()][1:]


def saved_step(run):
    return run.status()["newest_checkpoint"]["step"]


def alert(run, words):
    def texts():
        return [item.text["en"] for item in run.events(ev.AlertQueued) if words in item.text["en"]]

    return run.wait(texts, f"an alert with {words!r}")[0]


def finish(harness, run, *words, launcher=()):
    """Resume the fixed program, which must end as an undisturbed one does."""
    (harness.project / "fixed").touch()
    harness.ciuic("resume", run.id)
    assert_completes(harness, run, *words, launcher=launcher)


def assert_completes(harness, run, *words, launcher=()):
    run.wait_for_end()
    harness.variables.pop("FAIL", None)
    control = harness.control(sys.executable, *launcher, "train.py", *words)
    ours, theirs = ((folder / "events").read_text().splitlines() for folder in (harness.project, control))
    assert list(dict.fromkeys(ours)) == list(dict.fromkeys(theirs))


@pytest.mark.parametrize("launcher", [(), pytest.param(TORCHRUN, marks=slow)], ids=["one", "torchrun"])
def test_a_bad_batch_stops_the_run_after_one_retry_with_the_step_before_on_disk(harness, launcher):
    run = start(harness, "unsaved", launcher=launcher, FAIL="step-13")
    run.wait_for_end("failed")
    assert [tier for _, tier in resumes(run)] == ["memory"]
    assert "newest checkpoint: step 13" in alert(run, "Stopped because")
    assert (harness.project / "out/ciuic-checkpoint-13/optimizer.pt").exists()


@slow
@pytest.mark.parametrize(("place", "words"), [("save-10", ()), ("end-24", ("unsaved",))])
def test_a_failure_in_a_save_or_after_the_last_step_costs_no_step(harness, place, words):
    run, step = start(harness, *words, FAIL=place), int(place[-2:])
    run.wait_for_end("failed")
    assert ([item.step for item in run.events(ev.Judged)], saved_step(run)) == ([step, step], step)
    assert (
        f"resuming from a snapshot in memory (step {step})"
        in run.directory.attempt(1).path.joinpath("logs/0.log").read_text()
    )
    finish(harness, run, *words)


@slow
def test_if_every_resume_fails_the_snapshot_remains_the_newest_state(harness):
    gate = harness.gate(13, generation=1)
    run = start(harness, settings=[ALWAYS], FAIL="resume")
    run.wait_at(gate)
    run.wait_for_snapshot(13)
    gate.kill()
    run.wait_for_end("failed")
    assert resumes(run)[-2:] == [(13, "memory"), (10, "disk")]
    assert "every resume fails" in alert(run, "newest checkpoint: step 13")
    finish(harness, run)
    assert resumes(run)[-1] == (13, "disk")


@slow
def test_a_snapshot_that_cannot_be_loaded_is_written_and_then_passed_over(harness):
    first, later = harness.gate(13, generation=1), harness.gate(12, generation=4)
    run = start(harness, "unloadable", settings=[ALWAYS])
    run.wait_at(first)
    run.wait_for_snapshot(13)
    first.kill()
    run.wait_at(later)
    assert resumes(run)[-1] == (10, "disk")
    assert (harness.project / "out/checkpoint-13/optimizer.pt").exists()
    run.wait(lambda: saved_step(run) == 10, "the program's own checkpoint as the newest")
    later.open()
    assert_completes(harness, run, "unloadable")


@slow
def test_a_script_that_catches_its_error_and_exits_with_0_is_not_restarted(harness):
    harness.add("snapshot_trainer.py", "inner.py")
    caught = "import contextlib, runpy\nwith contextlib.suppress(RuntimeError): runpy.run_path('inner.py')"
    (harness.project / "train.py").write_text(caught)
    harness.variables["FAIL"] = "step-13"
    run = harness.run(sys.executable, "train.py", settings=[ALWAYS])
    harness.supervise()
    assert "it ended at step 13 of 24" in run.wait_for_end().reason
    assert not resumes(run)


def signal_agent(_harness, run):
    os.kill(run.heartbeats()[0].pid, signal.SIGUSR1)


def pause(harness, run):
    harness.ciuic("pause", run.id, "--wait=0", check=False)


@slow
@pytest.mark.parametrize("request_", [pause, signal_agent], ids=["pause", "time limit"])
def test_a_request_to_save_during_a_restart_writes_the_snapshot(harness, request_):
    """The new ranks are held before they can catch the signal."""
    harness.add("snapshot_loop.py", "loop.py")
    held = "import gate, runpy, torch; gate.reach(0, 'start'); runpy.run_path('loop.py', run_name='__main__')"
    (harness.project / "held.py").write_text(held)
    gate, restart = harness.gate(7, attempt=1), harness.gate(0, "start", attempt=1, generation=2)
    run = harness.run(sys.executable, *TORCHRUN, "held.py", settings=[ALWAYS])
    harness.supervise()
    run.wait_at(gate, ranks=2)
    run.wait_for_snapshot(7)
    gate.kill(rank=0)
    run.wait_at(restart, ranks=2)
    request_(harness, run)
    if request_ is pause:
        run.wait_for_end("paused")
        assert saved_step(run) == 7
        harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert resumes(run)[-1] == (7, "disk")


@slow
def test_the_time_limit_during_a_long_evaluation_writes_the_snapshot(harness):
    gate = harness.gate(5, "evaluate", attempt=1)
    run = start(harness, "evaluating", settings=["checkpoint.memory_interval_steps=1000"])
    run.wait_at(gate)
    signal_agent(harness, run)
    run.wait(lambda: run.events(ev.CheckpointSeen), "a checkpoint")
    assert saved_step(run) == 5
    os.kill(run.heartbeats()[0].pid, signal.SIGKILL)  # as Slurm does at the limit
    assert_completes(harness, run, "evaluating")
    assert resumes(run)[-1] == (5, "disk")


@slow
def test_a_pause_of_a_stalled_run_writes_the_snapshot_and_ends_the_job(harness):
    gate = harness.gate(7, attempt=1)
    limits = ["monitor.hang_floor_s=5", "monitor.hang_grace_s=3000"]
    run = start(harness, program="snapshot_loop.py", settings=[ALWAYS, *limits])
    run.wait_at(gate)
    run.wait_for_snapshot(7)
    assert "newest checkpoint: step 7; the program did not save" in harness.ciuic("pause", run.id).stdout
    finish(harness, run)


@slow
def test_a_cancel_says_what_it_discards(harness):
    gate = harness.gate(13)
    run = start(harness, program="snapshot_loop.py", settings=[ALWAYS])
    run.wait_at(gate)
    run.wait_for_snapshot(13)
    assert "the snapshot of step 13 was discarded, with 3 steps" in harness.ciuic("cancel", run.id).stdout


@slow
@pytest.mark.parametrize("room", [True, False], ids=["room is made", "none is made"])
def test_a_full_disk_holds_the_job_with_its_snapshot(harness, room):
    """The run directory's disk has no room to spare either."""
    (out := harness.project / "out").mkdir()
    with small_disk(harness.root.path, 32), small_disk(out, 1):
        gate, wait = harness.gate(13), f"checkpoint.disk_full_wait_s={600 if room else 3}"
        run = start(harness, program="snapshot_loop.py", settings=[RARELY, wait])
        run.wait_at(gate)
        fill(out / "ballast")
        gate.open()
        assert f"{out} has no room for the newest snapshot (step 20)" in alert(run, "make room")
        assert [item.cause for item in run.events(ev.Judged)] == ["disk-full"] * 2
        if room:
            (out / "ballast").unlink()
            assert_completes(harness, run)
            assert resumes(run)[-1][0] == 20
        else:
            run.wait_for_end("failed")
            assert "10 steps of training are lost" in alert(run, "Stopped because")
