"""What `status` and the alerts say of programs that ciuic knows little about."""

import sys

import pytest

from ciuic.formats.journal import events as ev
from tests.harness.harness import PROGRAMS, TORCHRUN

slow = pytest.mark.slow
pytestmark = [pytest.mark.train, pytest.mark.timeout(500)]
BY_STEP = (
    "checkpoint.foreign_glob=d12/optim_*_rank0.pt",
    'checkpoint.resume_args=["--resume-from-step={step}"]',
)


def losses(folder):
    rows = map(str.split, (folder / "losses").read_text().splitlines())
    return [(int(step), float(loss)) for step, loss in rows]


def printed(harness, run):
    return " ".join(harness.ciuic("status", run.id).stdout.split())


def wait_for_count(run, step):
    run.wait(lambda: any(it.training and it.training.counted == step for it in run.heartbeats()), "the count")
    run.settle()


def killed_at_19(harness, *arguments, settings=BY_STEP):
    harness.add("numbered_loop.py")
    gate = harness.gate(19)
    run = harness.run(sys.executable, "train.py", *arguments, settings=settings)
    harness.supervise()
    wait_for_count(run, 19)
    run.wait(lambda: gate.held() and run.events(ev.CheckpointSeen), "the gate and a checkpoint")
    status = run.status()
    assert (status["step"], status["counted_loss"]) == pytest.approx(losses(harness.project)[-1])
    assert f"step: 19 loss: {status['counted_loss']:.4f}" in printed(harness, run)
    assert status["reason"].endswith("step 19")
    # Time limits and verdicts rest on these.
    assert [(it.source, it.step) for beat in run.heartbeats() for it in beat.workers] == [("activity", 0)]
    gate.kill()
    return run


def test_a_plain_loop_resumes_by_its_step_and_shows_it(harness):
    run = killed_at_19(harness)
    run.wait_for_end()
    found = losses(harness.project)
    assert [step for step, _ in found] == [*range(1, 20), *range(13, 31)]
    assert found[12:19] == found[19:26]
    assert (run.status()["step"], run.status()["counted_loss"]) == pytest.approx(found[-1])


@slow
def test_no_step_is_shown_if_a_resume_has_lost_the_count(harness):
    run = killed_at_19(harness, "--forget")
    run.wait_for_end()
    assert losses(harness.project)[-1][0] == 30
    assert (run.status()["step"], run.status()["counted_loss"]) == (None, None)


@slow
def test_an_unknown_step_stops_the_run_until_the_pattern_is_corrected(harness):
    run = killed_at_19(harness, settings=("checkpoint.foreign_glob=d*/optim_000012_rank*.pt", BY_STEP[1]))
    run.wait_for_end("failed")
    assert "optim_000012_rank0.pt is not known" in run.status()["reason"]
    assert len(losses(harness.project)) == 19
    harness.ciuic("resume", run.id, f"--set={BY_STEP[0]}")
    run.wait_for_end()
    assert losses(harness.project)[19][0] == 13


@slow
@pytest.mark.parametrize("launcher", [(), TORCHRUN], ids=["alone", "torchrun"])
def test_the_output_is_named_as_a_signal_after_the_last_step(harness, launcher):
    harness.add("numbered_loop.py")
    run = harness.run(sys.executable, *launcher, "train.py", "--print-steps")
    harness.supervise()
    run.wait_for_end()
    assert (run.status()["step"], run.status()["counted_loss"]) == (30, None)
    assert "Signals: step and loss from the output" in printed(harness, run)


@slow
def test_slow_imports_raise_no_alert_and_an_ended_run_says_why_it_had_no_snapshots(harness):
    script = (PROGRAMS / "unchanged_trainer.py").read_text()
    script = script.replace('ddp_backend="gloo"', "ignore_data_skip=True")
    script = script.replace("1_000_000", "200")
    (harness.project / "train.py").write_text(f"import gate\ngate.reach(0, 'start')\n{script}")
    gate = harness.gate(0, "start")
    run = harness.run(sys.executable, "train.py")
    harness.supervise()
    run.wait(lambda: run.history().state == "running", "the end of the wait for a first signal")
    run.wait_at(gate)
    gate.open()
    run.wait_for_end()
    assert [item.method for item in run.events(ev.ResumeMethodFound)] == ["hook"]
    assert not [item for item in run.events(ev.AlertQueued) if item.key.startswith("resume:")]
    assert "cannot continue exactly in the middle of an epoch" in printed(harness, run)
