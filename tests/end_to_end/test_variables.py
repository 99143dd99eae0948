"""A job never starts with a variable or an argument missing or changed."""

import json
import subprocess

import pytest

from ciuic.formats.journal import events as ev
from ciuic.supervisor.adapters.leadership import current_holder
from tests.variables import (
    ARGUMENTS,
    COMMAND,
    DATA,
    ROTATED,
    TOKEN,
    ciuic,
    prepare,
    start,
    variables,
    wait_for_alert,
)
from tests.waiting import wait_for

SELF = ("checkpoint.resume=self",)


def started(harness, *arguments, starts=2, settings=(), **shell):
    prepare(harness, starts)
    harness.variables = {"HF_TOKEN": TOKEN} | shell
    run = harness.run(*COMMAND, *arguments, settings=(*SELF, *settings))
    harness.variables = {}
    return run


def waiting(run, attempt: int) -> None:
    run.wait(lambda: (found := run.history().attempt(attempt)) and found.submit_failure, "a waiting attempt")


def tokens(harness, count: int) -> list[str | None]:
    assert not (harness.project / f"start{count + 1}").exists()
    return [variables(harness.project, number + 1).get("HF_TOKEN") for number in range(count)]


def test_every_job_starts_as_the_program_does_alone(harness):
    """The root's supervisor lacks the token, so `--follow` submits the second job."""
    prepare(harness, 3)
    (link := harness.folder / "link").symlink_to(harness.project)
    session = {
        "SSH_AUTH_SOCK": "/a",
        "DISPLAY": ":0",
        "XDG_RUNTIME_DIR": "/b",
        "SHLVL": "2",
        "PWD": str(link),
    }
    enclosing = {"SLURM_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "3", "SLURM_PROCID": "0"}
    shell = harness.environment() | DATA | session | enclosing | {"HF_TOKEN": TOKEN, "LANG": "C"}
    shell = {
        name: value
        for name, value in shell.items()
        if name not in {"_", "OMP_NUM_THREADS", "CIUIC_WECOM_KEY"}
    }
    shell["PATH"] += "::/bin:/bin"
    subprocess.run([*COMMAND, *ARGUMENTS], cwd=link, env=shell, umask=0o007, check=False)
    harness.supervise(SUPERVISORS_OWN="1", TARGET_KEY="raw")
    wait_for(lambda: current_holder(harness.root))
    options = harness._options(SELF)
    done = ciuic(
        harness, "run", "--follow", *options, "--", *COMMAND, *ARGUMENTS, shell=shell, cwd=link, umask=0o007
    )
    assert done.returncode == 0, done.stderr
    for number in (2, 3):
        assert start(link, number) == start(link, 1)
        assert variables(link, number) == variables(link, 1)
    (folder,) = (path for path in harness.root.path.iterdir() if not path.name.startswith("."))
    run = harness.adopt(harness.root.run(folder.name))
    assert len(run.events(ev.SubmitFailed)) == 1
    assert "supervisor's environment" not in done.stderr
    assert "connecting with ***" in run.log()
    stored = {path.name: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert not [name for name, data in stored.items() if TOKEN.encode() in data]
    assert b"hunter2hunter" not in b"".join(
        data for name, data in stored.items() if name != "environment.json"
    )


def test_a_run_waits_for_its_variable_and_a_person_can_renew_or_drop_it(harness):
    run = started(harness, starts=4)
    harness.supervise()
    assert "there is no HF_TOKEN" in wait_for_alert(harness, run)
    assert "HF_TOKEN" in harness.ciuic("status").stdout
    status = harness.ciuic("status", run.id).stdout
    assert ("HF_TOKEN" in status, f"ciuic resume {run.id}" in status) == (True, True), status
    refused = harness.ciuic("resume", run.id, check=False)
    assert (refused.returncode, "export HF_TOKEN=" in refused.stderr) == (1, True), refused.stderr
    harness.ciuic("resume", run.id, HF_TOKEN=ROTATED)
    waiting(run, 3)
    harness.ciuic("resume", run.id, HF_TOKEN="")
    run.wait_for_end()
    assert tokens(harness, 4) == [TOKEN, ROTATED, "", ""]


@pytest.mark.slow
def test_another_value_holds_only_its_own_run_until_a_supervisor_has_the_right_one(harness):
    run = started(harness)
    wrong = harness.supervise(HF_TOKEN=ROTATED)
    assert "HF_TOKEN has another value" in wait_for_alert(harness, run)
    harness.run("true").wait_for_end()
    wrong.kill()
    wrong.wait()
    harness.supervise(HF_TOKEN=TOKEN)
    run.wait_for_end()
    assert tokens(harness, 2) == [TOKEN, TOKEN]


@pytest.mark.slow
@pytest.mark.parametrize("follow", [(), ("--follow",)])
@pytest.mark.parametrize("paused", [False, True])
def test_a_secret_argument_is_never_empty(harness, paused, follow):
    run = started(harness, "--password", "swordfish", HF_TOKEN="")
    harness.supervise()
    waiting(run, 2)
    if paused:
        harness.ciuic("pause", run.id)
    refused = harness.ciuic("resume", run.id, *follow, check=False, SECRET_PASSWORD="")
    assert (refused.returncode, "SECRET_PASSWORD" in refused.stdout + refused.stderr) == (1, True), refused
    harness.ciuic("resume", run.id, *follow, SECRET_PASSWORD="swordfish")
    run.wait_for_end()
    assert start(harness.project, 2)[2:] == ["--password", "swordfish"]


@pytest.mark.slow
def test_a_rotated_value_is_that_of_later_jobs(harness):
    run = started(harness, starts=3)
    harness.supervise(HF_TOKEN=ROTATED)
    waiting(run, 2)
    harness.ciuic("resume", run.id, HF_TOKEN=ROTATED)
    run.wait_for_end()
    assert tokens(harness, 3) == [TOKEN, ROTATED, ROTATED]


@pytest.mark.slow
def test_a_run_that_was_stored_without_digests_needs_any_value(harness):
    run = started(harness)
    stored = json.loads((path := run.directory.path / "environment.json").read_text())
    path.write_text(json.dumps({key: stored[key] for key in ("version", "variables", "secrets")}))
    first = harness.supervise()
    waiting(run, 2)
    first.kill()
    first.wait()
    harness.supervise(HF_TOKEN=ROTATED)
    run.wait_for_end()
    assert tokens(harness, 2) == [TOKEN, ROTATED]


@pytest.mark.slow
def test_a_repeated_command_needs_the_variable_and_may_renew_it(harness):
    prepare(harness, 2)
    command = ("run", "--id", "job", *harness._options(SELF), "--", *COMMAND)
    harness.supervise()
    wait_for(lambda: current_holder(harness.root))
    harness.ciuic(*command, HF_TOKEN=TOKEN)
    waiting(run := harness.adopt(harness.root.run("job")), 2)
    refused = harness.ciuic(*command, check=False)
    assert (refused.returncode, "export HF_TOKEN=" in refused.stderr) == (1, True), refused.stderr
    harness.ciuic(*command, HF_TOKEN=ROTATED)
    run.wait_for_end()
    assert tokens(harness, 2) == [TOKEN, ROTATED]


@pytest.mark.slow
def test_a_local_recipe_keeps_the_variables_of_its_first_job(harness):
    prepare(harness, 2)
    job = f'command = {json.dumps([*COMMAND, "{secret:HOME}"])}\nworkdir = "."\nexport = ["LICENCE"]'
    (recipe := harness.project / "a.toml").write_text(f"[job]\n{job}\n")
    harness.variables = DATA | {"LICENCE": "site-7"}
    run = harness.submit(recipe, *SELF, 'metadata.labels={"ciuic.io/watchdog" = "true"}')
    harness.variables = {}
    harness.supervise(SUPERVISORS_OWN="1")
    waiting(run, 2)
    harness.ciuic("resume", run.id, LICENCE="site-7")
    run.wait_for_end()
    assert start(harness.project, 2)[2:] == ["{secret:HOME}"]
    first, second = (variables(harness.project, number) for number in (1, 2))
    assert {name for name, _ in first.items() ^ second.items()} <= {"MASTER_PORT"}
