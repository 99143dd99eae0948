"""A program that knows nothing of ciuic, under real agents and a real supervisor."""

import json
import os
import sys
import time
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.messages import code_of
from tests.waiting import wait_for

PROGRAM = Path(__file__).parents[2] / "programs" / "resume_plain.py"
RECIPE = """
[job]
command = {command}
workdir = "project"
[checkpoint]
{checkpoint}
[monitor]
beat_s = 0.1
[supervisor]
tick_s = 0.1
backoff_s = 0.1
[alerts.wecom]
base_url = "{url}"
"""
ARGUMENTS = 'resume_args=["--resume", "{checkpoint}"]'


@pytest.fixture
def project(harness):
    return harness.project


def submit(harness, project, *checkpoint, name="step-{}.json", files=(), program=PROGRAM):
    for file in files:
        (project / file).touch()
    recipe = project.parent / "recipe.toml"
    command = json.dumps([sys.executable, str(program), f"--name={name}"])
    recipe.write_text(RECIPE.format(command=command, checkpoint="\n".join(checkpoint), url=harness.bot.url))
    run = harness.create(recipe)
    harness.supervise()
    return run


def last_alert(run) -> str:
    return run.events(ev.AlertQueued)[-1].text["en"]


def test_a_program_without_a_way_to_resume_is_stopped_until_the_user_names_one(harness, project):
    run = submit(harness, project, files=["crash-30"])
    assert code_of(run.wait_for_end("failed").reason) == "resume.not_restarted"
    assert "checkpoint.resume_args" in last_alert(run)
    settings = ("--set", "checkpoint.foreign_glob=step-*.json", "--set", f"checkpoint.{ARGUMENTS}")
    harness.ciuic("resume", run.id, *settings)
    run.wait_for_end()
    assert (project / "starts").read_text().split() == ["0", "30"]
    wait_for(lambda: not (run.directory.path / "protected").exists(), what="the removal of the copies")


def test_a_restart_at_step_0_stops_the_run_and_its_checkpoint_is_still_there(harness, project):
    gate, _restart = harness.gate(40), harness.gate(20, generation=2)
    run = submit(
        harness, project, 'foreign_glob = "step-*.json"', 'without_resume = "restart"', files=["crash-40"]
    )
    wait_for(lambda: run.history().saved_step == 40, what="the checkpoint")
    gate.open()
    assert code_of(run.wait_for_end("failed").reason) == "resume.behind"
    (kept,) = run.directory.path.glob("protected/kept/**/step-40.json")
    assert str(kept) in last_alert(run)
    assert 'pass on with "$@"' in " ".join(harness.ciuic("status", run.id).stdout.split())
    assert str(kept) in harness.ciuic("checkpoints", run.id).stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["step-{}.json", "step-last.json"])
def test_a_checkpoint_that_another_run_wrote_during_a_pause_is_not_handed_over(harness, project, name):
    gate = harness.gate(10)
    run = submit(harness, project, 'foreign_glob = "step-*.json"', ARGUMENTS, name=name)
    wait_for(lambda: run.events(ev.CheckpointSeen), what="the checkpoint")
    harness.ciuic("pause", run.id)
    gate.open()
    other = project / name.format(40)
    other.write_text('{"step": 40}')
    os.utime(other, (time.time() + 60,) * 2)
    harness.ciuic("resume", run.id)
    assert code_of(run.wait_for_end("failed").reason) == "resume.foreign"
    assert other.read_text() == '{"step": 40}'
    other.unlink()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert (project / "starts").read_text().split() == ["0", "10"]


@pytest.mark.slow
def test_a_wrong_pattern_stops_the_run_and_saving_again_at_each_start_is_no_progress(harness, project):
    settings = ('foreign_glob = "out/last.pt"', ARGUMENTS)
    run = submit(harness, project, *settings, program=PROGRAM.with_name("resume_in_place.py"))
    assert "matches nothing" in run.wait_for_end("failed").reason
    assert (
        harness.ciuic("resume", run.id, "--set", "checkpoint.foreign_glob=typo.pt", check=False).returncode
        == 1
    )
    right = ("--set", "checkpoint.foreign_glob=last.pt", "--set", "supervisor.max_failures=2")
    harness.ciuic("resume", run.id, *right)
    assert code_of(run.wait_for_end("failed").reason) != "resume.not_restarted"
    assert (project / "starts").read_text().split() == ["1", "20", "20"]


def test_one_error_at_two_unknown_steps_is_no_repeated_failure(harness, project):
    crashes = ["crash-10", "crash-20", "crash-40"]
    run = submit(harness, project, 'foreign_glob = "last.json"', ARGUMENTS, name="last.json", files=crashes)
    run.wait_for_end()
    assert (project / "starts").read_text().split() == ["0", "10", "20", "40"]
    assert {item.step_known for item in run.events(ev.CheckpointSeen)} == {False}
    assert not any(item.repeated_known for item in run.events(ev.Recovered))
