"""Jobs that Slurm suspends, preempts with a grace time, hides, or never starts."""

import json
import os
import shlex
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from ciuic.states import Cause, JobState, VerdictKind
from tests.cluster import faults
from tests.cluster.conftest import Field, beats, bodies, job_id, losses, members, newest
from tests.cluster.test_scripts import TRAIN, Project, project  # noqa: F401 - the fixture
from tests.standin import expected_losses
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(300)
slow = pytest.mark.slow

RARE_SAVES = ("--save-every", "1000")
TORCHRUN = shlex.join([sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"])


def admin(field: Field, *command: str) -> str:
    return getattr(field.cluster, "admin", field.cluster.run)(*command)


def preempt(field: Field) -> None:
    field.cluster.run("sbatch", "-p", "urgent", "-N4", "--exclusive", "-o", "/dev/null", "--wrap", "true")


def training(field: Field, **job: object) -> RunDir:
    field.hold(5, 15)
    run = field.submit(field.config(*RARE_SAVES, job=job))
    field.supervise()
    field.until_step(run, 5)
    return run


def moving(field: Field, **sections: dict) -> RunDir:
    """A run that keeps stepping, for tests that give a false verdict the time to appear."""
    run = field.submit(field.config(*RARE_SAVES, "--step-time=0.1", run={"steps": 100_000}, **sections))
    field.supervise()
    field.until_step(run, 20)
    return run


def job_line(field: Field, job: str) -> str:
    return field.cluster.run("scontrol", "-o", "show", "job", job)


def saves_when_preempted(field: Field, run: RunDir, seconds: float = 120) -> ev.Recovered:
    at = newest(run)
    preempt(field)
    verdict, back = field.recovered(run, at, seconds)
    assert (verdict.verdict, verdict.cause) == (VerdictKind.SAVED, Cause.PREEMPTED), field.story(run)
    assert "time limit" not in field.explain(run)
    assert len(bodies(run, ev.Judged)) == 1
    return back


@pytest.mark.parametrize("spares", [0, pytest.param(1, marks=slow)])
def test_the_grace_time_is_used_to_save(field: Field, spares: int) -> None:
    run = training(field, partition="grace", spare_nodes=spares)
    field.until_agents(run, 2 + spares)
    assert saves_when_preempted(field, run).repeated_steps == 0
    field.release()
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(60)


SCRIPTS = {
    "steps on two nodes": (f"#SBATCH -N2 --ntasks-per-node=1\nsrun {TRAIN} --reports", 2),
    "a step on one node": (f"#SBATCH -N1 -n2\nsrun {TRAIN} --reports", 2),
    "no step": (f"#SBATCH -N1\nRANK=0 {TRAIN} --reports", 1),
    "torchrun in a step": (f"#SBATCH -N1\nsrun {TORCHRUN} train.py --reports", 2),
}


def script_saves_when_preempted(project: Project, shape: str) -> None:  # noqa: F811
    script, ranks = SCRIPTS[shape]
    run = project.submit(f"#SBATCH -p grace\n{script}\ntouch next-line\n")
    project.training(ranks)
    saves_when_preempted(project.field, run)
    assert len(list(project.path.glob("saved-*"))) == ranks
    assert not (project.path / "next-line").exists()
    project.finish()


@slow
@pytest.mark.parametrize("shape", SCRIPTS)
def test_a_script_saves_in_the_grace_time(project: Project, shape: str) -> None:  # noqa: F811
    script_saves_when_preempted(project, shape)


@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_an_unchanged_program_saves_in_the_grace_time(project: Project, framework: str) -> None:  # noqa: F811
    programs = Path(__file__).parents[1] / "programs"
    if framework == "transformers":
        text, command = (programs / "unchanged_trainer.py").read_text(), f"{TORCHRUN} train.py"
    else:
        text = (programs / "resume_lightning.py").read_text().replace("max_steps=30", "max_epochs=-1")
        text = text.replace("every_n_train_steps=5", "every_n_train_steps=10**6")
        command = f"{shlex.quote(sys.executable)} train.py lightning.pytorch auto"
    (project.path / "train.py").write_text(text)
    run = project.submit(f"#SBATCH -p grace -N1\nsrun {command}\n", sets=("checkpoint.resume=auto",))
    wait_for(lambda: any(item.step > 2 for beat in beats(run) for item in beat.workers), 400)
    assert saves_when_preempted(project.field, run, 400).repeated_steps == 0


@slow
def test_a_script_that_dies_of_the_grace_signal_was_preempted(project: Project) -> None:  # noqa: F811
    run = project.submit(f"#SBATCH -p grace -N2 --ntasks-per-node=1\nsrun {TRAIN}\necho done\n")
    project.training(2)
    preempt(project.field)
    project.starts(4)
    assert [item.cause for item in bodies(run, ev.Judged)] == [Cause.PREEMPTED], project.field.story(run)
    project.finish()


@slow
@pytest.mark.parametrize("by", ["scancel", "ciuic"])
def test_a_cancel_starts_no_save(field: Field, by: str) -> None:
    run = training(field, partition="grace")
    field.ciuic("cancel", run.run_id) if by == "ciuic" else field.cluster.run("scancel", job_id(run))
    assert field.until_end(run) == "cancelled"
    field.until_gone(run)
    assert not list(run.checkpoints.glob("*"))
    assert not bodies(run, ev.Judged) or bodies(run, ev.Judged)[0].verdict != VerdictKind.SAVED


@slow
def test_a_save_that_a_cancel_cuts_short_loses_nothing(field: Field) -> None:
    saving = field.harness.gate(16, "save", attempt=2)
    run = training(field, partition="grace")
    _, first = faults.time_limit(field, run)
    field.until_step(run, 15)
    preempt(field)
    saving.wait(ranks=2)
    field.cluster.run("scancel", job_id(run))
    assert field.until_end(run) == "cancelled"
    field.until_gone(run)
    at = newest(run)
    field.ciuic("resume", run.run_id)
    resumed = field.until_event(run, ev.GenerationResumed, 90, at).body
    assert (
        resumed.step
        >= next(item.step for item in bodies(run, ev.GenerationResumed) if item.attempt == first.attempt)
        > 0
    )


def suspend_and_resume(field: Field, run: RunDir, suspend: tuple[str, ...], resume: tuple[str, ...]) -> None:
    """For longer than every limit of the run."""
    job = job_id(run)
    admin(field, *suspend, job)
    heard = run.attempt(1).beat(members(run)[-1])
    probe = field.log.parent / "now"

    def silent_s() -> float:
        probe.touch()
        return probe.stat().st_mtime - heard.stat().st_mtime

    wait_for(lambda: silent_s() > 14, 60, lambda: field.story(run))
    assert "Suspended" in field.ciuic("status", run.run_id, "--lang", "en")
    step = max(worker.step for beat in beats(run) for worker in beat.workers)
    admin(field, *resume, job)
    wait_for(lambda: any(item.step > step + 80 for beat in beats(run) for item in beat.workers), 60)
    assert not bodies(run, ev.Judged), field.story(run)
    assert job_id(run) == job
    assert bodies(run, ev.SuspensionEnded), field.story(run)
    assert all(seconds < 14 for beat in beats(run) for seconds in beat.usual.values())


SUSPENSIONS = {
    "suspend": (("scontrol", "suspend"), ("scontrol", "resume")),
    "stop": (("scancel", "--signal=STOP"), ("scancel", "--signal=CONT")),
}


@slow
@pytest.mark.parametrize("how", SUSPENSIONS)
@pytest.mark.parametrize("queue_s", [1.0, 60.0])
def test_a_suspended_job_goes_on(field: Field, how: str, queue_s: float) -> None:
    run = moving(field, supervisor={"queue_s": queue_s})
    suspend_and_resume(field, run, *SUSPENSIONS[how])


@slow
@pytest.mark.parametrize("how", SUSPENSIONS)
def test_a_suspended_script_goes_on(project: Project, how: str) -> None:  # noqa: F811
    sets = ("supervisor.queue_s=60", "monitor.hang_floor_s=5")
    run = project.submit(SCRIPTS["steps on two nodes"][0], sets=sets)
    project.training(2)
    suspend_and_resume(project.field, run, *SUSPENSIONS[how])
    project.finish()


@slow
def test_a_lost_node_that_returns_does_not_end_the_job(field: Field) -> None:
    run = moving(field, job={"spare_nodes": 1})
    field.until_agents(run, 3)
    lost = next(node for node in members(run) if node != faults.script_node(field, run))
    faults.node_lost(field, run, lost)

    def started() -> str:
        return field.cluster.run("scontrol", "show", "node", lost).partition("SlurmdStartTime=")[2].split()[0]

    before = started()
    field.cluster.start_node(lost)
    wait_for(lambda: started() not in {before, "None"}, 60, "the node's registration")
    field.until_step(run, max(losses(run)) + 100)
    assert len(bodies(run, ev.Judged)) == 1, field.story(run)
    print(field.cluster.run("sinfo", "-N", "-p", "main", "-o", "%N %T %C"))
    faults.time_limit(field, run)
    field.ciuic("cancel", run.run_id)
    state = ("sinfo", "-h", "-n", lost, "-p", "main", "-o", "%T")
    wait_for(lambda: field.cluster.run(*state) == "idle", 60, "the node is free for others")


@slow
def test_a_job_without_agents_shows_its_output(field: Field, tmp_path: Path) -> None:
    apptainer = tmp_path / "bin" / "apptainer"
    apptainer.parent.mkdir()
    apptainer.write_text(
        "#!/bin/sh\necho 'FATAL:   container creation failed: no loop device' >&2\nexit 255\n"
    )
    apptainer.chmod(0o755)
    field.move_root("runs")  # a mount has no blank
    image = tmp_path / "x.sif"
    image.touch()
    job = {"container": "apptainer", "image": str(image)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{apptainer.parent}:{os.environ['PATH']}")
        run = field.submit(field.config(job=job, supervisor={"max_failures": 1}))
    field.supervise()
    assert field.until_end(run) == "failed"
    for command in ("status", "explain", "logs"):
        assert "no loop device" in " ".join(field.ciuic(command, run.run_id).split()), command
    alerts = json.dumps([alert.text for alert in bodies(run, ev.AlertQueued)])
    assert "its output ends with: container" in alerts
    assert "no loop device" not in alerts  # it quotes only the phrases of the catalogue


def test_a_failed_prolog_in_a_hidden_partition_is_no_cancel(site, field: Field) -> None:
    site.fail_prolog("n1")
    run = field.submit(field.config(run={"steps": 20}, job={"partition": "hidden"}))
    field.supervise()
    assert field.until_end(run, 150) == "completed", field.story(run)
    assert bodies(run, ev.Judged)[0].cause == Cause.LAUNCH


def test_the_users_signal_at_a_preemption_is_no_time_limit(site, project: Project) -> None:  # noqa: F811
    site.configure(PreemptParameters="send_user_signal")
    run = training(project.field, partition="grace")
    assert saves_when_preempted(project.field, run).repeated_steps == 0
    project.field.ciuic("cancel", run.run_id)
    assert project.field.job_state(run, 1) is JobState.ENDED_PREEMPTED
    project.field.kill_supervisor()
    script_saves_when_preempted(project, "steps on two nodes")
