"""The label `ciuic.io/checkpoint-path` with unchanged programs, real agents, a supervisor and an object store."""

import shutil
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.messages import code_of
from ciuic.replicas.report import read_report
from ciuic.replicas.target import Kind
from tests.commands import run_ciuic
from tests.storage import CREDENTIALS, find_secrets
from tests.waiting import wait_for

PROGRAMS = Path(__file__).parents[2] / "programs"


@pytest.fixture
def submit(harness, endpoint, tmp_path, monkeypatch):
    project = harness.project
    monkeypatch.chdir(project)

    def run(program: str, *settings: str, arguments: str = "", **variables: str):
        common = (
            f"metadata.labels.ciuic.io/checkpoint-path=s3://bucket/{abs(hash(tmp_path))}",
            f"mirror.endpoint={endpoint}",
            f"alerts.wecom.base_url={harness.bot.url}",
            f"job.workdir={project}",
            "monitor.beat_s=0.1",
            "supervisor.tick_s=0.1",
            "supervisor.backoff_s=0.1",
        )
        options = [word for item in (*common, *settings) for word in ("--set", item)]
        command = ("--executor", "local", "--root", str(harness.root.path), *options, "--", sys.executable)
        done = run_ciuic(
            "run",
            *command,
            PROGRAMS / program,
            *arguments.split(),
            env=harness.environment() | CREDENTIALS | variables,
        )
        assert done.returncode == 0, done.stderr
        return harness.adopt(harness.root.run(done.stdout.split()[-1]))

    harness.supervise(**CREDENTIALS)
    return run


def await_copy(run, step: int) -> None:
    def copied() -> bool:
        report = read_report(run.directory, Kind.MIRROR)
        return bool(report and report.newest and report.newest[0] == step)

    wait_for(copied, seconds=60, what=f"the copy of step {step}")


def test_a_program_continues_after_the_loss_of_its_output_and_of_its_run(harness, submit, tmp_path):
    project = tmp_path / "project"
    settings = ("checkpoint.foreign_glob=step-*.json", 'checkpoint.resume_args=["--resume", "{checkpoint}"]')

    def lose(*folders: Path) -> None:
        for path in project.glob("step-*.json"):
            path.unlink()
        for folder in folders:
            shutil.rmtree(folder)

    first, second = harness.gate(20), harness.gate(40)
    (project / "crash-20").touch()
    old = submit("resume_plain.py", *settings)
    await_copy(old, 20)
    lose(old.directory.path / "protected")
    first.open()
    await_copy(old, 40)
    assert "s3://bucket/" in harness.ciuic("checkpoints", old.id, "--json", **CREDENTIALS).stdout
    harness.ciuic("checkpoints", old.id, "--verify", **CREDENTIALS)
    harness.ciuic("cancel", old.id)
    old.directory.path.rename(tmp_path / "lost")
    lose()
    second.open()

    new = submit("resume_plain.py", *settings)
    reason = new.wait_for_end("failed").reason
    assert code_of(reason) == "copies.lost_run"
    setting = f"checkpoint.from_run={old.id}"
    assert setting in reason
    harness.ciuic("resume", new.id, "--set", setting)
    new.wait_for_end()
    await_copy(new, 50)
    assert (project / "starts").read_text().split() == ["0", "20", "40"]
    assert not find_secrets(tmp_path)


@pytest.mark.slow
def test_a_trainer_script_continues_in_a_new_run(submit, tmp_path):
    old = submit("resume_trainer.py", "supervisor.max_failures=1", DIE="first-step-12")
    old.wait_for_end("failed")
    await_copy(old, 10)
    shutil.rmtree(tmp_path / "project/out")
    new = submit("resume_trainer.py", f"checkpoint.from_run={old.id}")
    new.wait_for_end()
    (resumed,) = new.events(ev.GenerationResumed)
    assert resumed.step == 10
    assert resumed.restored_from.startswith("s3://bucket/")
    await_copy(new, 20)
