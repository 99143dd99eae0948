"""What a job asks of Slurm and takes from its submitter: spares, limits and the environment."""

import contextlib
import json
import os
import shutil
import sys
from pathlib import Path

import pytest
import tomli_w

from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.slurm import probe_slurm
from tests.cluster.conftest import Field, bodies, history, job_id, losses
from tests.commands import run_ciuic
from tests.standin import expected_losses
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(200)
slow = pytest.mark.slow


def shown(field: Field, run: RunDir, column: str) -> str:
    return field.cluster.run("squeue", "-h", "-t", "all", "-j", job_id(run), "-o", column)


def submit(field: Field, tmp_path: Path, job: dict, **variables: str):
    """`ciuic submit` of a held job; a setting of None is left out."""
    recipe = field.recipe(job={"sbatch": {"hold": ""}, **job})
    recipe["job"] = {key: value for key, value in recipe["job"].items() if value is not None}
    (tmp_path / "a.toml").write_text(tomli_w.dumps(recipe))
    return run_ciuic("submit", str(tmp_path / "a.toml"), env=field.environment | variables)


@contextlib.contextmanager
def login_profile(text: str):
    profile = Path.home() / ".profile"
    before = profile.read_text() if profile.exists() else ""
    profile.write_text(text)
    try:
        yield
    finally:
        profile.write_text(before)


@pytest.mark.parametrize("obstacle", ["drained", pytest.param("busy", marks=slow)])
def test_a_job_starts_without_the_spare_that_it_cannot_have(field: Field, obstacle: str) -> None:
    if obstacle == "drained":
        field.cluster.run("scontrol", "update", "nodename=n[3-4]", "state=drain", "reason=test")
    else:
        field.cluster.run("sbatch", "-N2", "--exclusive", "-o", "/dev/null", "--wrap", "sleep 200")
        wait_for(lambda: field.cluster.run("squeue", "-h", "-t", "R"), 30, "the other job")
    field.hold(2)
    run = field.submit(field.config(job={"spare_nodes": 1}))
    field.supervise()
    told = field.until_event(run, ev.AlertQueued, key="spares:1")
    assert "0 of 1 spare" in told.body.text["en"]
    field.release()
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(60)


@slow
def test_spares_are_cut_to_the_partitions_limit(field: Field) -> None:
    field.cluster.run("scontrol", "update", "PartitionName=scavenge", "MaxNodes=3")
    field.hold(2)
    run = field.submit(field.config(job={"spare_nodes": 2, "partition": "scavenge"}))
    field.until_agents(run, 3)
    assert shown(field, run, "%D") == "3"


@slow
def test_a_range_that_sbatch_refuses_is_submitted_without_spares(field: Field, tmp_path, monkeypatch) -> None:
    """A site's plugin may have rules that no client shows."""
    sbatch = tmp_path / "sbatch"
    refusal = "grep -q -e --nodes=2-3 \"$1\" && { echo 'sbatch: error: no ranges' >&2; exit 1; }"
    sbatch.write_text(f'#!/bin/sh\n{refusal}\nexec {shutil.which("sbatch")} "$@"\n')
    sbatch.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    field.hold(2)
    run = field.submit(field.config(job={"spare_nodes": 1}))
    wait_for(lambda: shown(field, run, "%T") == "RUNNING", 30, "the job")
    assert shown(field, run, "%D") == "2"


@slow
def test_a_pending_job_gives_up_spares_that_a_quota_has_no_room_for(site, field: Field) -> None:
    """The quota is shared with another job, so only the reason of the pending job tells."""
    site.admin("sacctmgr", "-i", "add", "qos", "quota", "MaxTRESPU=gres/gpu=3")
    site.admin("sacctmgr", "-i", "modify", "user", "alice", "set", "qos+=quota")
    other = ("sbatch", "--qos=quota", "--gres=gpu:1", "-o", "/dev/null", "--wrap", "sleep 200")
    wait_for(lambda: site.run(*other, check=False), 30, "the new QOS")
    wait_for(lambda: site.run("squeue", "-h", "-t", "R"), 30, "the other job")
    run = field.submit(field.config(run={"steps": 20}, job={"spare_nodes": 1, "qos": "quota"}))
    field.supervise()
    assert field.until_end(run) == "completed"
    assert "QOSMaxGRESPerUser" in field.until_event(run, ev.AlertQueued, key="spares:1").body.text["en"]
    assert len(history(run).attempts) == 1


@slow
@pytest.mark.parametrize("launch", ["rank", "once"])
def test_the_login_profile_is_not_run(site, field: Field, launch: str, monkeypatch) -> None:
    del site
    monkeypatch.setenv("LISTED", "1")
    monkeypatch.setenv("UNLISTED", "1")
    command = [sys.executable, "-c", "import json, os; json.dump(dict(os.environ), open('seen', 'w'))"]
    job = {"nodes": 1, "command": command, "launch": launch, "export": ["LISTED"]}
    with login_profile("export FROM_PROFILE=1\n"):
        run = field.submit(field.config(job=job))
        field.supervise()
        assert field.until_end(run) == "completed"
    seen = json.loads((run.path / "seen").read_text())
    assert {"LISTED", "UNLISTED", "FROM_PROFILE"} & set(seen) == {"LISTED"}


@slow
def test_a_later_attempt_finds_the_container_runtime_of_the_first(
    field: Field, tmp_path, monkeypatch
) -> None:
    runtime = tmp_path / "module" / "apptainer"
    runtime.parent.mkdir()
    runtime.write_text('#!/bin/sh\nwhile [ "${1##*.}" != sif ]; do shift; done\nshift\nexec "$@"\n')
    runtime.chmod(0o755)
    (tmp_path / "a.sif").touch()
    field.move_root("runs")
    job = {"image": str(tmp_path / "a.sif"), "container": "apptainer", "image_python": sys.executable}
    with monkeypatch.context() as shell:
        shell.setenv("PATH", f"{runtime.parent}:{os.environ['PATH']}")
        run = field.create(field.config(run={"steps": 20}, job=job, data={"path": str(tmp_path)}))
    field.supervise()
    assert field.until_end(run) == "completed"
    assert not bodies(run, ev.Judged)


@slow
@pytest.mark.parametrize(
    ("job", "said"),
    [
        ({"partition": "short", "time_limit_min": 2881}, "job.time_limit_min: 2881 minutes"),
        ({"qos": "brief"}, "QOS brief (MaxWall=00:30:00)"),
        ({"qos": "small", "cpus_per_node": 4}, "job.cpus_per_node: 4 CPUs"),
        ({"partition": "hidden", "nodes": 5}, "job.nodes: 5 nodes"),
        ({"account": "other"}, "your accounts: lab, proj"),
        ({"sbatch": {"clusters": "other"}}, "another cluster"),
    ],
)
def test_what_can_never_start_is_refused(site, field: Field, tmp_path, job: dict, said: str) -> None:
    done = submit(field, tmp_path, job)
    assert (done.returncode, said in done.stderr) == (78, True), done.stderr
    assert not list(field.root.path.iterdir())
    assert not site.run("squeue", "--all", "-h")
    findings = {finding.id: finding for finding in probe_slurm(field.config(job=job))}
    assert findings["slurm.limits"].state is State.FAIL


@slow
def test_variables_and_defaults_follow_the_site(site, field: Field, tmp_path) -> None:
    job = {"time_limit_min": None, "gpus_per_node": 2, "ranks_per_node": 2}
    done = submit(field, tmp_path, job, SBATCH_ACCOUNT="proj", SBATCH_PARTITION="short")
    assert done.returncode == 0, done.stderr
    assert site.run("squeue", "-h", "-o", "%a %P %l") == "proj short 2-00:00:00"
    assert "DefMemPerCPU=500" in done.stderr
    assert "requests no CPUs" in done.stderr


@slow
def test_status_names_the_setting_that_keeps_a_job_pending(site, field: Field) -> None:
    del site
    run = field.submit(field.config(job={"qos": "small", "cpus_per_node": 4}))
    field.supervise()
    assert "job.cpus_per_node" in field.until_event(run, ev.AlertQueued, key="held:1").body.text["en"]
    assert "--set job.cpus_per_node=N" in " ".join(field.ciuic("status", run.run_id).split())


@slow
def test_a_script_whose_login_profile_fails_is_not_taken_for_cancelled(site, field: Field, tmp_path) -> None:
    site.configure(SchedulerParameters="sched_interval=1,batch_sched_delay=0,requeue_setup_env_fail")
    script = tmp_path / "job.sbatch"
    script.write_text(f"#!/bin/sh\n#SBATCH --export=NONE -t 60 -o {tmp_path}/out\ntrue\n")
    with login_profile("exec /bin/sh\n"):
        run = RunDir(path=field.root.path / field.ciuic("submit", str(script)).split()[-1])
        field.runs.append(run)
        wait_for(lambda: "Job env setup error" in site.run("sinfo", "-h", "-o", "%E"), 150, "the drain")
    field.supervise()
    failure = field.until_event(run, ev.Judged).body
    assert (failure.cause, "login profile" in failure.reason) == ("launch", True), failure
    assert field.until_end(run) == "completed"
