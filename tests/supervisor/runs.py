"""What the supervisor's tests share: a webhook server and a run directory written by hand."""

import subprocess
import time
from pathlib import Path

import pytest

from ciuic.config import RunConfig, dump
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal, JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root, RunDir
from tests.harness.harness import Harness
from tests.webhook_server import Robot


@pytest.fixture
def robot():
    with Robot() as server:
        yield server


@pytest.fixture
def root(tmp_path: Path) -> Root:
    place = Root(path=tmp_path / "runs")
    place.path.mkdir()
    return place


@pytest.fixture
def small(tmp_path: Path):
    """A harness whose root is a tmpfs of its own."""
    (root := tmp_path / "runs").mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=4m,nr_inodes=300", "tmpfs", root]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("mounting needs root")
    try:
        with Harness(tmp_path) as harness:
            yield harness
    finally:
        subprocess.run(["umount", "-l", root], check=True)


def history(run: RunDir):
    return fold(JournalReader(run.journal).new())


def bodies(run: RunDir, kind: type) -> list:
    return [event.body for event in JournalReader(run.journal).new() if isinstance(event.body, kind)]


def config_of(**sections) -> RunConfig:
    """A configuration that needs no data."""
    value = {"run": {"name": "t", "steps": 20}, "job": {"command": ["true"]}}
    value["checkpoint"] = {"without_resume": "restart"}
    for name, section in sections.items():
        value[name] = {**value.get(name, {}), **section}
    return RunConfig.model_validate(value)


def bare_run(root: Root, run_id: str = "t-1", config: RunConfig | None = None) -> RunDir:
    """A run directory with a configuration and a journal that begins, as `submit` leaves it before the first attempt."""
    run = root.run(run_id)
    for place in (run.requests, run.attempts, run.checkpoints, run.metrics):
        place.mkdir(parents=True)
    run.config.write_text(dump(config or config_of()))
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.append(ev.RunCreated(run=run_id, config_digest="", version="0", target_steps=20, target_tokens=0))
    journal.close()
    return run
