"""Which failed steps of a script count as a crash, and what the srun wrapper does to a step's exports."""

import os
import subprocess

import pytest

from ciuic.agent.command.sbatch.failures import StepFailure, StepFailures, reported_failure
from ciuic.agent.command.sbatch.job import BatchJob
from ciuic.agent.command.sbatch.shim import with_exports
from ciuic.agent.command.sbatch.steps import user_steps
from ciuic.agent.identity import Identity
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.slurm.scheduler.squeue import Answer
from ciuic_hook.shared.record import DIRECTORY_VARIABLE, RankRecord, Source, write_record


def after(script: str, *steps: tuple[str, float, int]) -> StepFailures:
    """Steps in turn: command, seconds and exit code. `train -v` shows progress."""
    found, now = StepFailures(script), 0.0
    for pid, (command, seconds, code) in enumerate(steps):
        found.started(pid, now, command.split())
        if command == "train -v":
            found.trains()
        now += seconds
        found.ended(pid, now, code, interrupted=False)
    return found


@pytest.mark.parametrize(
    ("script", "steps", "code"),
    [
        ("", [("train", 100, 1)], 1),
        ("", [("prepare", 600, 0), ("train", 3, 137)], -9),
        ("", [("train", 3, 1), ("cleanup", 0.2, 0)], 1),
        ("", [("probe", 1, 1), ("train", 100, 0)], None),
        ("", [("probe", 9, 1), ("train -v", 1, 0)], None),
        ("srun -N1 probe $X 2>/dev/null || true", [("-N1 probe x", 9, 1), ("train", 1, 0)], None),
        ("if ! srun \\\n probe; then :; fi", [("probe", 9, 1)], None),
        ("srun upload || :", [("train -v", 100, 0), ("upload", 1, 1)], None),
        ("srun probe || true", [("probe", 1, 1), ("train", 100, 2)], 2),
        ("srun train || echo failed", [("train", 100, 1)], 1),
        ("srun train -v || true", [("train -v", 1, 1), ("evaluate", 100, 0)], 1),
        ("srun train -v || srun train -v", [("train -v", 9, 1), ("train -v", 1, 0)], None),
        ("srun train -v || srun report", [("train -v", 1, 1), ("report", 9, 0)], 1),
    ],
)
def test_the_verdict_when_the_script_exits_with_0(
    script: str, steps: list[tuple[str, float, int]], code: int | None
) -> None:
    found = after(script, *steps).crash(script_ended=True)
    assert (found and found.code) == code


@pytest.mark.parametrize("poll_s", [0.0, 2.0], ids=["within one poll of the ranks", "polled after each"])
@pytest.mark.parametrize(("order", "code"), [(("train", "fail"), 1), (("fail", "train"), None)])
def test_training_excuses_only_the_steps_before_it(tmp_path, order, code, poll_s):
    run = RunDir(path=tmp_path / "run")
    run.attempt(1).submission.mkdir(parents=True)
    (tmp_path / "srun").write_text('#!/bin/sh\nexec "$@"\n')
    (tmp_path / "srun").chmod(0o755)
    me = Identity(node="n1", index=0, job_id="1", restart=0, host="n1", local=False)
    job = BatchJob(run, 1, RunConfig.model_construct(), me, pytest.fail)
    environment = job.environment({DIRECTORY_VARIABLE: str(tmp_path), "PATH": f"{tmp_path}:{os.defpath}"})
    rank = RankRecord(pid=1, started=1, rank=0, local_rank=0, world_size=1, page="", source=Source.PROGRAM)
    job.poll(0.0)
    for place, part in enumerate(order, 1):
        if part == "train":
            write_record(str(tmp_path), "n1", rank)
        else:
            subprocess.run(["srun", "false"], env=environment, check=False)
        job.poll(place * poll_s)
    found = job.failure(ended=True)
    assert (found and found.code) == code


def test_a_failed_task_of_a_training_step_counts_while_the_others_hang() -> None:
    found, killed = StepFailures(""), reported_failure("srun: error: n2: tasks 1,3: Killed")
    assert killed == StepFailure(code=-9, task=1, node="n2", text="srun: error: n2: tasks 1,3: Killed")
    found.started(1, 0, ["train"])
    found.reported(killed, 5)
    assert found.crash(script_ended=False) is None, "it may be a probe"
    found.trains()
    assert found.crash(script_ended=False) == killed


@pytest.mark.parametrize(
    ("script", "before", "later", "seconds", "counts"),
    [
        ("", "launcher", "launcher", 61, True),
        ("", "launcher", "", 61, True),  # it was this node's launcher that died
        ("", "", "launcher", 61, True),
        ("", "launcher", "launcher", 59, False),
        ("", "", "", 600, False),  # independent tasks
        ("", "launcher", "ranks", 600, False),  # the others train without it
        ("", "launcher ranks", "", 600, False),  # the task failed after its training
        ("until srun train; do :; done", "launcher", "launcher", 600, False),
    ],
)
def test_a_failed_task_counts_if_launchers_wait_for_it(script, before, later, seconds, counts):
    found, killed = StepFailures(script), reported_failure("srun: error: n2: task 1: Killed")
    found.started(1, 0, ["train"])
    for seen in before.split():
        found.observed(1, launcher=seen == "launcher", ranks=seen == "ranks")
    found.reported(killed, 100)
    found.observed(100 + seconds, launcher=later == "launcher", ranks=later == "ranks")
    assert found.crash(script_ended=False) == (killed if counts else None)


def test_steps_beside_the_training_do_not_count() -> None:
    found = StepFailures("")
    for pid, command in enumerate(["server", "train", "monitor"]):
        found.started(pid, pid, [command])
    found.ended(2, 3, 1, interrupted=False)
    found.ended(1, 100, 0, interrupted=False)
    found.ended(0, 101, 143, interrupted=True)
    assert found.crash(script_ended=True) is None


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("ALL", "ALL"),
        ("NONE", "PYTHONPATH=/hook,CIUIC_RANKS"),
        ("A=1,PYTHONPATH", "A=1,PYTHONPATH,CIUIC_RANKS"),
        ("ALL,PYTHONPATH=/code", "ALL,PYTHONPATH=/hook:/code"),
    ],
)
def test_restricted_exports_pass_the_hook(spec: str, expected: str) -> None:
    environment = {"CIUIC_RANKS": "/ranks", "OTHER": "1"}
    assert with_exports(spec, environment, "/hook") == expected
    assert with_exports(expected, environment, "/hook") == expected


def test_only_the_scripts_own_steps_are_ended() -> None:
    listed = "7.0|ciuic-agents\n7.1|python\n7.batch|batch\n7.extern|extern\n"
    assert user_steps("7", lambda _: Answer(code=0, out=listed, err="")) == ["7.1"]
    assert user_steps("7", lambda _: Answer(code=0, out="", err="slurm_load_jobs error: timeout")) is None
