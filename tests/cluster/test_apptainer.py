"""Jobs in a real, unprivileged Apptainer, on a Slurm that signals every process of a step."""

import json

import pytest
import tomli_w

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.exits import read_exits
from ciuic.states import Cause
from tests.cluster.conftest import hit, job_id, losses, newest
from tests.cluster.site.cluster import IMAGE
from tests.commands import run_ciuic
from tests.standin import expected_losses
from tests.waiting import wait_for

# It saves with a module that it has not read from the image before.
SAVES_LATE = """
import os, signal, sys, time
from pathlib import Path
here, asked = Path(__file__).parent, []
signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
(here / "ready").touch()
while not asked:
    time.sleep(0.05)
(here / "asked").touch()
while not (here / "go").exists():
    time.sleep(0.05)
import sqlite3
(here / "saved").write_text(sqlite3.__file__)
sys.exit(75)
"""


@pytest.fixture
def field(site, field):
    field.move_root("runs")  # no mount takes a blank
    return field


@pytest.mark.parametrize("started_by", ["ciuic", "the command"])
def test_the_image_is_readable_after_the_signal_to_save(field, tmp_path, started_by):
    command = ["/opt/conda/bin/python", str(tmp_path / "train.py")]
    job = {**IMAGE, "command": command}
    if started_by == "the command":
        job = {"command": ["apptainer", "exec", IMAGE["image"], *command]}
    run = asked_to_save(field, tmp_path, job)
    assert (tmp_path / "saved").exists(), field.story(run)
    field.supervise()
    assert field.until_event(run, ev.Judged).body.cause == Cause.TIME_LIMIT


def test_an_image_that_is_not_unpacked_is_lost_at_the_signal(field, tmp_path, monkeypatch):
    """The control: this site does have the fault, and the user's own APPTAINER_UNSQUASH is kept."""
    monkeypatch.setenv("APPTAINER_UNSQUASH", "0")
    command = ["/opt/conda/bin/python", str(tmp_path / "train.py")]
    run = asked_to_save(field, tmp_path, {**IMAGE, "command": command, "export": ["APPTAINER_UNSQUASH"]})
    assert not (tmp_path / "saved").exists(), field.story(run)


def asked_to_save(field, tmp_path, job):
    (tmp_path / "train.py").write_text(SAVES_LATE)
    run = field.submit(field.config(job={**job, "nodes": 1}))
    wait_for(lambda: (tmp_path / "ready").exists() or not field.live_jobs(run), 90, lambda: field.story(run))
    assert field.live_jobs(run), field.story(run)
    field.cluster.run("scancel", "--signal=USR1", job_id(run))
    wait_for(lambda: (tmp_path / "asked").exists() or not field.live_jobs(run), 60, lambda: field.story(run))
    (tmp_path / "go").touch()
    wait_for(lambda: read_exits(run, 1, 1) or not field.live_jobs(run), 60, lambda: field.story(run))
    return run


def test_a_run_recovers_in_the_image_with_directories_that_did_not_exist(field, tmp_path):
    """Outside /tmp, which Apptainer binds by itself."""
    stage, backup = "/home/alice/stage/new", "/home/alice/backup/new"
    field.hold(12, rank=1)
    job = {**IMAGE, "nodes": 1, "ranks_per_node": 2}
    config = field.config(node={"stage": stage}, backup={"directory": backup}, job=job)
    run = field.submit(config)
    field.supervise()
    field.until_step(run, 12, 120)
    before = newest(run)
    hit(run, 1)
    _, back = field.recovered(run, before)
    assert back.attempt == 1
    field.release()
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(60)


def test_only_the_directories_that_a_node_has_are_bound(field):
    """The working directory is the image's own, and the backup directory cannot be created."""
    test = 'touch /home/alice/bound/mark && test "$PWD" = /usr/share/base-files && test ! -e /nvme'
    job = {**IMAGE, "nodes": 1, "command": ["/bin/sh", "-c", test], "workdir": "/usr/share/base-files"}
    field.cluster.admin("mv", "/usr/share/base-files", "/usr/share/base-files.away")
    config = field.config(job=job, node={"stage": "/home/alice/bound"}, backup={"directory": "/nvme/alice"})
    run = field.submit(config)
    field.until_gone(run)
    assert field.cluster.run("ls", "/home/alice/bound", check=False) == "mark", field.story(run)


@pytest.mark.parametrize(
    ("change", "state", "words"),
    [({}, "ok", "has ciuic"), ({"image_python": "/opt/conda/bin/python"}, "fail", "No module named 'ciuic'")],
)
def test_doctor_starts_the_image(field, tmp_path, change, state, words):
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(tomli_w.dumps(field.recipe(job=IMAGE | change)))
    done = run_ciuic("doctor", "--json", "--config", recipe, env=field.environment)
    found = {item["id"]: item for item in json.loads(done.stdout)["findings"]}
    assert found["container.start"]["state"] == state, found["container.start"]
    assert words in found["container.start"]["what"]
    assert "proctrack/linuxproc" in found["container.unpacked"]["what"]


@pytest.mark.parametrize(
    ("change", "path", "warning"),
    [
        ({"image": "/opt/nope.sif"}, "", "/opt/nope.sif does not exist"),
        ({}, "/usr/bin", "apptainer is not on PATH"),
    ],
)
def test_submit_warns_of_a_container_that_will_not_start(field, tmp_path, change, path, warning):
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(tomli_w.dumps(field.recipe(job=IMAGE | change)))
    environment = field.environment | ({"PATH": path} if path else {})
    done = run_ciuic("submit", "--dry-run", recipe, env=environment)
    assert done.returncode == 0, done.stderr
    assert warning in done.stderr
