"""`cancel` on a real Slurm with a damaged journal, a copied or renamed run, and a silent controller."""

import shutil

import pytest

from ciuic.formats.journal import events as ev
from tests.cluster.conftest import history, hit, job_id, newest
from tests.commands import run_ciuic

pytestmark = pytest.mark.slow


def training(field):
    field.hold(2)
    run = field.submit(field.config())
    field.until_step(run, 1)
    return run


@pytest.mark.parametrize("supervised", [False, True])
def test_a_job_without_a_journal(field, supervised):
    run = training(field)
    run.journal.unlink()
    if supervised:
        field.supervise()
        field.until_event(run, ev.StateChanged, state="running")
        before = newest(run)
        hit(run, 0)
        field.recovered(run, before)
    field.ciuic("cancel", run.run_id)
    assert not field.live_jobs(run)
    assert [attempt.number for attempt in history(run).attempts] == [1]


def test_a_copy_leaves_the_job_and_a_renamed_run_ends_it(field):
    run = training(field)
    changing = shutil.ignore_patterns(".*", "step-*", "peers*")  # files that the running job removes
    shutil.copytree(run.path, field.root.path / "bak", ignore=changing)
    run.path.rename(field.root.path / "renamed")
    field.supervise()
    assert run_ciuic("cancel", "bak", env=field.environment).returncode == 1
    assert len(field.live_jobs(run)) == 1
    field.ciuic("cancel", "renamed")
    assert not field.live_jobs(run)
    assert field.robot.texts() == []


def test_a_silent_controller(field):
    run = training(field)
    field.cluster.stop_controller()
    done = run_ciuic("cancel", run.run_id, "--wait", "3", env=field.environment)
    assert (done.returncode, f"scancel {job_id(run)}" in done.stdout) == (1, True)
    field.cluster.start_controller()
    field.ciuic("cancel", run.run_id)
    assert not field.live_jobs(run)
