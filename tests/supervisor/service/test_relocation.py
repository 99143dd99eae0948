"""A copied or renamed run directory never starts a second job, and can be resumed once its job is gone."""

import json
import os
import shutil
import subprocess

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.layout import Root, RunDir
from ciuic.slurm.job import declare_ended, write_job
from ciuic.slurm.location import Kind, job_paths, locate, record_location
from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler.live_jobs import live_jobs
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.service.relocation import _prepare_resume
from tests.commands import run_ciuic
from tests.harness.harness import Harness
from tests.supervisor.runs import bare_run, config_of, history
from tests.supervisor.view.stored import stored_run
from tests.waiting import wait_for


@pytest.fixture
def other(tmp_path, harness):
    """Another root, with the same bot."""
    with Harness(tmp_path / "other") as made:
        made.variables["CIUIC_WECOM_KEY"] = harness.bot.key
        yield made


def copy(run: RunDir, root: Root, name: str = "") -> RunDir:
    target = root.run(name or run.run_id)
    subprocess.run(["cp", "-a", run.path, target.path], check=False)  # a live run's temporary files vanish
    return target


@pytest.mark.parametrize("recorded", [True, False], ids=["recorded", "of the release"])
def test_what_a_directory_is(root, tmp_path, recorded):
    run, second = (
        bare_run(root, config=config_of(run={"root": str(root.path)})),
        Root(path=tmp_path / "second"),
    )
    second.path.mkdir()
    if recorded:
        record_location(run)
    (tmp_path / "link").symlink_to(root.path)
    (root.path / "latest").symlink_to(run.path)
    beside, far = copy(run, root, "bak"), copy(run, second)
    found = [run, RunDir(path=tmp_path / "link" / run.run_id), root.run("latest"), beside, far]
    assert [locate(item).kind for item in found] == [Kind.ORIGINAL] * 2 + [Kind.LINK] + [Kind.COPY] * 2
    renamed = RunDir(path=run.path.rename(root.path / "renamed"))
    run.checkpoints.mkdir(parents=True)  # as its job would
    assert locate(renamed).kind is Kind.MOVED
    if recorded:
        assert [locate(item).origin for item in (beside, far)] == [renamed, renamed]
    shutil.rmtree(renamed.path)
    assert locate(far).kind is (Kind.MOVED if recorded else Kind.ORIGINAL)


def test_a_supervisor_with_a_lower_epoch_is_heard_after_a_move(root):
    run = bare_run(root)
    for epoch, state in ((5, "running"), (1, "paused")):
        journal = JournalWriter(run, clock=lambda: 1.0, epoch=epoch, guard=lambda: None)
        journal.append(ev.StateChanged(state=state, reason=""))
        journal.close()
    assert history(run).state == "paused"


def test_a_run_of_the_release_from_another_machine_can_be_resumed(root):
    run = stored_run(root)
    record = run.attempt(1).job
    record.write_text(json.dumps({**json.loads(record.read_text()), "host": "elsewhere"}))
    assert "--job-ended" in _prepare_resume(run)
    declare_ended(run, 1)
    assert (_prepare_resume(run), history(run).state, history(run).moved_to) == ("", "paused", str(run.path))


def test_a_run_is_not_resumed_beside_its_resumed_copy(root):
    run = stored_run(root)
    declare_ended(run, 1)
    record_location(run)

    def set_state(which, state):
        journal = JournalWriter(which, clock=lambda: 2e9, epoch=99, guard=lambda: None)
        journal.append(ev.StateChanged(state=state, reason=""))
        journal.close()

    set_state(run, "cancelled")
    twin = copy(run, root, "twin")
    assert (_prepare_resume(run), _prepare_resume(twin)) == ("", "")
    set_state(twin, "pending")
    assert f"active in {twin.path}" in _prepare_resume(run)
    set_state(twin, "cancelled")
    assert _prepare_resume(run) == ""


def submitted(run: RunDir, executor: str, job_id: str) -> None:
    run.attempt(1).path.mkdir(parents=True, exist_ok=True)
    write_job(run, 1, tag=f"ciuic:{run.run_id}:a0001", executor=executor, job_id=job_id)


def test_the_job_of_a_copy_with_the_same_name_is_not_ours(root, monkeypatch):
    run = bare_run(root)
    submitted(run, "slurm", "101")
    rows = "".join(f"{job}|RUNNING|None|n1|{run.run_id}|ciuic:{run.run_id}:a0001\n" for job in (101, 999))
    monkeypatch.setattr(squeue, "jobs_or_reason", lambda _: squeue.parse_squeue(rows))
    assert [item.job.job_id for item in live_jobs(run, slurm=True, ended={1})] == ["101"]


def test_a_copy_that_the_release_resumed_has_no_claim_on_the_original(root, tmp_path):
    run, second = (
        bare_run(root, config=config_of(run={"root": str(root.path)})),
        Root(path=tmp_path / "second"),
    )
    second.path.mkdir()
    submitted(run, "local", "101")
    made = copy(run, second)
    submitted(made, "local", "999")
    assert (locate(made).kind, job_paths(made)) == (Kind.ORIGINAL, [made])


def test_copies_of_a_live_run_leave_its_job_alone(harness, other):
    run, _ = harness.standin_at(1, ranks=1)
    for owner, made in (
        (harness, copy(run.directory, harness.root, "bak")),
        (other, copy(run.directory, other.root)),
    ):
        before = made.journal.read_bytes()
        assert owner.supervise("--once").wait(60) == 0
        facts = json.loads(owner.ciuic("status", made.run_id, "--json").stdout)
        assert (facts["state"], facts["reason_code"]) == ("unknown", "location.copy")
        for command in ("cancel", "resume", "pause"):
            refused = owner.ciuic(command, made.run_id, check=False)
            assert (refused.returncode, f"a copy of {run.directory.path}" in refused.stdout) == (1, True)
        assert (made.journal.read_bytes(), list(made.requests.iterdir())) == (before, [])
    assert run.alive() == [1]


def test_a_renamed_run_is_cancelled_and_resumed(harness):
    run, _ = harness.standin_at(1, ranks=1)
    renamed = harness.adopt(RunDir(path=run.directory.path.rename(harness.root.path / "renamed")))
    assert renamed.status()["reason_code"] == "location.moved"
    assert "its job has not ended" in harness.ciuic("resume", "renamed", check=False).stdout
    assert (harness.ciuic("cancel", "renamed").returncode, run.alive()) == (0, [])
    assert (renamed.history().state, renamed.history().run) == ("cancelled", "renamed")
    harness.ciuic("resume", "renamed")
    assert len(renamed.history().attempts) == 2


@pytest.mark.slow
def test_only_one_of_two_stopped_copies_can_be_resumed(harness, other):
    run, gate = harness.standin_at(7, ranks=1)
    backup, resumed = other.adopt(copy(run.directory, other.root)), harness.gate(8, attempt=2)
    harness.ciuic("pause", run.id)
    other.ciuic("resume", run.id)
    gate.open()
    backup.wait_at(resumed)
    refused = harness.ciuic("resume", run.id, check=False)
    assert (refused.returncode, "another copy" in refused.stdout) == (1, True)
    harness.ciuic("cancel", run.id)
    assert (run.alive(), backup.alive()) == ([], [2])


@pytest.mark.slow
def test_a_live_run_that_is_moved_to_another_root_is_supervised_there(harness, other):
    run, _ = harness.standin_at(1, ranks=1)
    moved = other.adopt(RunDir(path=run.directory.path.rename(other.root.path / run.id)))
    other.supervise()
    wait_for(lambda: moved.events(ev.SupervisorStarted))
    assert (other.ciuic("cancel", run.id).returncode, run.alive(), moved.alive()) == (0, [], [])


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_another_mount_path_is_no_copy(harness, other):
    run, _ = harness.standin_at(1, ranks=1)
    if subprocess.run(["mount", "--bind", harness.root.path, other.root.path], check=False).returncode:
        pytest.skip("nothing can be mounted here")
    try:
        other.supervise()
        run.wait_for_state("running")
        done = run_ciuic("cancel", run.id, "--root", other.root.path)
        assert (done.returncode, run.alive(), run.history().state) == (0, [], "cancelled")
    finally:
        subprocess.run(["umount", "-l", other.root.path], check=False)
