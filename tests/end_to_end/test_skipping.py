"""A bad batch is named, and its step can be skipped. The control computes that step and leaves out its update."""

import re
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from tests.end_to_end.small import SMALL
from tests.end_to_end.test_repeating import alert, saved_step, start
from tests.harness.harness import TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]
slow = pytest.mark.slow
RECIPE = Path(__file__).parents[2] / "configs/tiny-local.toml"


def begin(harness, words, bad, launcher=(), settings=(), **variables):
    return start(
        harness, *words, program="bad_batch.py", launcher=launcher, settings=settings, BAD=bad, **variables
    )


def assert_only_skipped(harness, run, words, steps, launcher=()):
    run.wait_for_end()
    harness.variables["CONTROL"] = " ".join(map(str, steps))
    control = harness.control(sys.executable, *launcher, "train.py", *words)
    for path in control.glob("events-*"):
        ours, theirs = (
            [
                line
                for line in dict.fromkeys(file.read_text().splitlines())
                if int(line.split()[0]) not in steps
            ]
            for file in (harness.project / path.name, path)
        )
        assert ours == theirs
    assert len(theirs) >= 8
    assert all(f"step {step} is skipped" in run.status()["warning"] for step in steps)
    assert f"step {steps[0]} is skipped" in alert(run, "Batch skipped")
    assert not any(item.differs for item in run.events(ResumeChecked))


def case(words, bad, named, *, launcher=(), marks=slow):
    return pytest.param(words.split(), bad, named, launcher, id=words.replace(" ", "-"), marks=marks)


READING, TRAINING = "was reading its batch of step", "was training on its batch of step"
LONG = "values 2×24; usually values 2×8)"


@pytest.mark.parametrize(
    ("words", "bad", "named", "launcher"),
    [
        case("keep long accumulating", "27", f"rank 0 {TRAINING} 7 (samples 26, 27; {LONG}", marks=()),
        case("keep broken workers", "13", f"rank 0 {READING} 7 (samples 12, 13)"),
        case("keep broken accelerate accumulating", "24", f"rank 0 {READING} 7 (samples 24, 25)"),
        case("keep long stream", "13", f"rank 0 {TRAINING} 7 ({LONG}"),
        case("trainer broken", "13", f"rank 0 {READING} 7 (samples 12, 13)"),
        case("trainer broken workers accumulating", "27", f"rank 0 {READING} 7 (samples 26, 27)"),
        case(
            "trainer long accumulating",
            "55",
            f"rank 1 {TRAINING} 7 (samples 54, 55; {LONG}",
            launcher=TORCHRUN,
        ),
        case("trainer broken zero", "27", f"rank 1 {READING} 7 (samples 26, 27)", launcher=TORCHRUN),
        case("lightning long accumulating", "27", f"rank 0 {TRAINING} 7 (samples 26, 27; {LONG}"),
        case("lightning broken workers manual", "13", f"rank 0 {READING} 7 (samples 12, 13)"),
    ],
)
def test_the_batch_is_named_and_its_step_is_skipped_on_request(harness, words, bad, named, launcher):
    run = begin(harness, words, bad, launcher)
    run.wait_for_end("failed")
    assert len(run.events(ev.Judged)) == 2
    assert named in alert(run, "--skip-batch")
    assert "--skip-batch" in harness.ciuic("status", run.id).stdout
    harness.ciuic("resume", run.id, "--skip-batch")
    assert_only_skipped(harness, run, words, [7], launcher)


@slow
def test_a_bad_sample_just_before_the_first_save_costs_no_step(harness):
    words = ["trainer", "long", "refused"]  # a lack of GPU memory would turn snapshots off
    run = begin(harness, words, "997", STEPS="510", SAVE_STEPS="500")
    run.wait_for_end("failed")
    assert (len(run.events(ev.Judged)), saved_step(run)) == (2, 498)
    done = harness.ciuic("resume", run.id, "--skip-batch", "--follow")
    assert "step 499 is skipped" in done.stderr.split("ompleted")[-1]
    assert_only_skipped(harness, run, words, [499])
    assert "'loss': '0'" not in done.stdout


@slow
@pytest.mark.parametrize("framework", ["trainer", "lightning", "keep"])
def test_the_allowed_number_of_steps_is_skipped_without_a_request(harness, framework):
    """The first one is followed by a save, and the third is the last."""
    words = [framework, "broken"]
    run = begin(harness, words, "9 11 23", settings=["supervisor.max_skipped_batches=2"], SAVE_STEPS="5")
    run.wait_for_end("failed")
    assert f"{READING} 12" in alert(run, "--skip-batch")
    assert any(item.step == 5 and not item.flushed for item in run.events(ev.CheckpointSeen))
    harness.ciuic("resume", run.id, "--skip-batch")
    assert_only_skipped(harness, run, words, [5, 6, 12])


@slow
def test_a_later_resume_that_reads_the_epoch_again_passes_the_broken_sample(harness):
    words, gate = ["keep", "broken", "accelerate"], harness.gate(11)
    run = begin(harness, words, "7", settings=["supervisor.max_skipped_batches=1"])
    run.wait_at(gate)
    gate.kill()
    assert_only_skipped(harness, run, words, [4])


@slow
@pytest.mark.parametrize("words", [["trainer", "stuck", "workers"], ["keep", "stuck"]], ids=" ".join)
def test_a_second_hang_in_the_loader_stops_the_run_and_shows_where(harness, words):
    gate = harness.gate(2)  # the agent must time a step, or only the ceiling applies to the first hang
    run = begin(harness, words, "13", settings=["monitor.hang_floor_s=5", "monitor.hang_grace_s=8"])
    run.wait_at(gate)
    gate.open()
    run.wait_for_end("failed")
    assert [item.cause for item in run.events(ev.Judged) if item.verdict == "hung"] == ["hang"] * 2
    text = alert(run, "--skip-batch")
    assert f"{READING} 7 (samples 12, 13)" in text
    assert re.search(
        rf"\n{'a loader worker of ' * ('workers' in words)}rank 0 in \S*__getitem__ \(train", text
    )
    assert saved_step(run) == (5 if "trainer" in words else 6)
    harness.ciuic("resume", run.id, "--skip-batch")
    assert_only_skipped(harness, run, words, [7])


@slow
def test_a_stream_that_cannot_be_read_is_not_offered_a_skip(harness):
    run = begin(harness, ["keep", "broken", "stream"], "13")
    run.wait_for_end("failed")
    assert "--skip-batch" not in alert(run, f"{READING} 7") + harness.ciuic("status", run.id).stdout
    refused = harness.ciuic("resume", run.id, "--skip-batch", check=False)
    assert (refused.returncode, run.status()["state"]) == (1, "failed")
    assert "cannot leave out a batch" in refused.stdout


BAD_POSITION = """
from ciuic.formats.data.sampling import Sampler
sample = Sampler.sample
Sampler.sample = lambda self, position: 1 // (position - 81) * 0 + sample(self, position)
"""


@slow
def test_the_built_in_trainer_passes_over_the_samples_of_the_step(harness, corpus):
    (harness.project / "sitecustomize.py").write_text(BAD_POSITION)
    settings = (*SMALL, f"data.path={corpus}", "run.steps=12")
    run = harness.submit(RECIPE, *settings, f'job.environment.PYTHONPATH="{harness.project}"')
    harness.supervise()
    run.wait_for_end("failed")
    assert f"{TRAINING} 6 (sampler positions [80, 96))" in alert(run, "--skip-batch")
    assert saved_step(run) == 5
    harness.ciuic("resume", run.id, "--skip-batch")
    run.wait_for_end()
    assert run.status()["skipped_samples"] == [[80, 96]]
    assert "the samples of step 6 are skipped" in alert(run, "completed")


@slow
def test_an_error_after_a_loops_update_is_not_blamed_on_its_batch(harness):
    run = begin(harness, ["keep", "validating"], "")
    run.wait_for_end("failed")
    assert "batch" not in alert(run, "Stopped because").partition("Location")[0]
