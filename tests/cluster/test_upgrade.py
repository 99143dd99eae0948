"""Jobs that a release queued, started and supervised are adopted and recovered by this version."""

import json
import os
import signal
import subprocess

import pytest
import tomli_w

from ciuic.formats.journal import events as ev
from ciuic.states import JobState
from tests.cluster.conftest import bodies, history, hit, job_id, losses, newest
from tests.matrix import cases
from tests.standin import expected_losses
from tests.stored.installation import Released
from tests.stored.releases import LATEST, RELEASES
from tests.stored.stored_runs import restore
from tests.waiting import wait_for

STEPS = 30


def submit(field, released, monitor, **job):
    job |= {
        "command": [*released.standin, "--step-time=0"],
        "environment": {"PYTHONPATH": str(field.harness.project)},
    }
    recipe = released.tree / "recipe.toml"
    recipe.write_text(tomli_w.dumps(field.recipe(run={"steps": STEPS}, job=job, monitor=monitor)))
    field.runs.append(released.submit(recipe, field.root.path, env=field.environment))
    return field.runs[-1]


def recovers(field, run, number):
    before = newest(run)
    hit(run, 1, number)
    verdict, _ = field.recovered(run, before)
    assert verdict.suspects[0] == 1
    return verdict.verdict


@pytest.mark.parametrize("release", cases(RELEASES, default=[LATEST]))
def test_a_running_and_a_queued_job_are_adopted(field, tmp_path, release):
    if release == "0.1.0" and not (hasattr(os, "memfd_create") and hasattr(os, "pidfd_open")):
        pytest.skip("release 0.1.0 does not work under conda's Python")
    released = Released(tmp_path, release)
    field.harness.add("gate_trainer.py", "sitecustomize.py")  # a released stand-in has no gates
    field.harness.gate(12, generation=1, rank=1)
    upgraded, frozen = (field.harness.gate(step, generation=2) for step in (15, 22))
    running = submit(field, released, {"hang_floor_s": 5.0, "hang_factor": 2.0})
    queued = submit(field, released, {}, sbatch={"begin": "now+1hour"})
    with subprocess.Popen([released.python, "-P", "-m", "ciuic", "supervise"], env=field.environment) as old:
        try:
            field.until_event(running, ev.StateChanged, 120, state="running")
            field.until_step(running, 12)
            assert recovers(field, running, signal.SIGKILL) == "crashed"
        finally:
            old.terminate()
    field.supervise()
    assert field.job_state(queued, 1) is JobState.PENDING
    field.cluster.run("scontrol", "update", f"JobId={job_id(queued)}", "StartTime=now")

    field.harness.adopt(running).wait_at(upgraded, ranks=2)
    upgraded.open()
    frozen.wait(ranks=2)
    assert recovers(field, running, signal.SIGSTOP) == "hung"
    assert field.until_event(running, ev.EvidenceKept, generation=2)
    field.until_step(queued, 12)
    assert recovers(field, queued, signal.SIGKILL) == "crashed"
    assert [len(bodies(run, ev.AttemptSubmitted)) for run in field.runs] == [1, 1]

    field.release()
    for run in field.runs:
        assert field.until_end(run) == "completed"
        assert losses(run) == expected_losses(STEPS)
        wait_for(lambda run=run: not history(run).outbox)
        assert history(run).alerts_failed == 0
    field.ciuic("replay", running.journal)


@pytest.mark.train
def test_a_stored_sbatch_run_continues_from_its_protected_checkpoint(field, tmp_path, monkeypatch):
    run, project = restore("04f725d", "trainer", field.root.path, tmp_path, field.robot.url)
    (project / "out/checkpoint-26/optimizer.pt").unlink()
    secrets = {"HF_TOKEN": "value-from-the-shell", "WANDB_API_KEY": "value-from-the-script"}
    with (project / "train.py").open("a") as program:
        program.write(f"import os\nassert {secrets}.items() <= os.environ.items(), 'a secret is missing'\n")
    for name, value in secrets.items():
        monkeypatch.setenv(name, value)
    field.runs.append(run)
    before = newest(run)
    field.supervise()
    field.ciuic("resume", run.run_id)
    assert field.until_event(run, ev.GenerationResumed, 200, after=before).body.step == 26
    assert field.until_end(run) == "completed", field.story(run)

    weights, expected = (
        json.loads((project / name).read_text()) for name in ("result.json", "undisturbed.json")
    )
    assert weights == pytest.approx(expected, rel=1e-4)  # from another CPU
    assert (project / "site").read_text("utf-8") == "一号集群\n", "a variable of the submitting shell"
    assert (project / f"stored-trainer-{job_id(run)}.out").exists(), "the script's #SBATCH options"
    signatures = {json.loads(path.read_text())["signature"] for path in run.saves.glob("*-started.json")}
    assert len(signatures) == 1, "it tells a script's trainings apart, also across an upgrade"
