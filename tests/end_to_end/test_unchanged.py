"""`ciuic run` around torchrun and a Trainer script that knows nothing of ciuic."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.metrics import merged
from ciuic.system.process_tree import descendants, read_table
from tests.end_to_end.conftest import CIUIC, beats
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(500)]
SCRIPT = Path(__file__).parents[1] / "programs" / "unchanged_trainer.py"
EVERY_STEP = "--set=checkpoint.memory_interval_steps=1"


def test_a_trainer_under_torchrun_resumes_after_a_kill_and_saves_on_pause(harness, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    run = start(harness, tmp_path, EVERY_STEP, command=(*torchrun, SCRIPT))

    def ranks(generation, past):
        found = [
            worker
            for beat in beats(run.directory)
            if beat.generation == generation
            for worker in beat.workers
        ]
        return found if len(found) == 2 and all(worker.step > past for worker in found) else None

    first = wait_for(lambda: ranks(1, past=300), 200, run.describe)
    os.kill(next(worker.pid for worker in first if worker.rank == 1), signal.SIGKILL)
    (recovery,) = wait_for(lambda: run.events(ev.Recovered), 200, run.describe)
    (failure,) = run.events(ev.Judged)
    resumed = run.events(ev.GenerationResumed)[-1].step
    assert (tuple(failure.suspects), failure.cause) == ((1,), "signal")
    assert resumed >= 300
    assert run.events(ev.GenerationResumed)[-1].tier == "memory"
    assert recovery.repeated_steps == max(0, failure.step - resumed) <= 1

    second = wait_for(lambda: ranks(2, past=resumed + 20), 200, run.describe)
    status = run.status()
    assert "snapshots" in status["capabilities"]
    assert status["snapshots"]["step"] >= resumed
    harness.ciuic("pause", run.id)
    run.wait_for_end("paused")
    assert not [worker.pid for worker in (*first, *second) if Path(f"/proc/{worker.pid}").exists()]
    states = [json.loads(path.read_text()) for path in tmp_path.glob("out/checkpoint-*/trainer_state.json")]
    newest = max(states, key=lambda state: state["global_step"])
    assert newest["global_step"] == run.status()["step"]
    curve = [step for step, row in merged(run.directory).items() if "loss" in row]
    assert curve[0] < resumed < curve[-1]


def start(harness, folder, *options, command):
    """With the default settings, which `Harness.run` would replace."""
    alerts = f"--set=alerts.wecom.base_url={harness.bot.url}"
    words = [*CIUIC, "run", "--executor", "local", alerts, *options, "--", *command]
    printed = subprocess.check_output(words, env=harness.environment(), cwd=folder, text=True)
    if not harness.supervisor_pids():
        harness.supervise()
    return harness.adopt(harness.root.run(printed.split()[-1]))


def training(run, generation, past):
    def found():
        ranks = [
            (beat, worker)
            for beat in beats(run.directory)
            if beat.generation == generation
            for worker in beat.workers
        ]
        return ranks if ranks and all(worker.step > past for _, worker in ranks) else None

    return wait_for(found, 200, run.describe)


@pytest.mark.slow
def test_after_the_first_node_is_lost_a_trainer_resumes_from_its_peer(harness, tmp_path):
    shape = ("--nodes=2", "--set=job.spare_nodes=1", "--set=job.ranks_per_node=1", EVERY_STEP)
    run = start(harness, tmp_path, *shape, command=(sys.executable, SCRIPT))
    agent = next(beat.pid for beat, worker in training(run, 1, past=120) if worker.rank == 0)
    for pid in (agent, *(process.pid for process in descendants(read_table(), [agent]))):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    (recovery,) = wait_for(lambda: run.events(ev.Recovered), 200, run.describe)
    assert run.status()["resumed"]["tier"] == "peer"
    assert recovery.repeated_steps <= 2


@pytest.mark.slow
def test_a_job_that_is_replaced_first_writes_its_snapshot_as_a_checkpoint(harness, tmp_path):
    run = start(
        harness,
        tmp_path,
        EVERY_STEP,
        "--set=supervisor.in_place_limit=0",
        "--set=job.ranks_per_node=2",
        command=(sys.executable, SCRIPT),
    )
    os.kill(training(run, 1, past=120)[0][1].pid, signal.SIGKILL)
    (recovery,) = wait_for(lambda: run.events(ev.Recovered), 200, run.describe)
    resumed = run.status()["resumed"]
    assert (resumed["attempt"], resumed["tier"], resumed["fallback"]) == (2, "disk", None)
    assert recovery.repeated_steps <= 1


@pytest.mark.slow
def test_status_says_why_a_program_has_no_snapshots_and_no_alert_is_sent(harness, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.read_text().replace("use_cpu=True", "use_cpu=True, ignore_data_skip=True"))
    run = start(harness, tmp_path, "--set=job.ranks_per_node=2", command=(sys.executable, script))
    training(run, 1, past=5)
    (problem,) = wait_for(lambda: (run.status()["snapshots"] or {}).get("problems"), 60)
    assert (problem["mode"], problem["reason_code"]) == ("off", "snapshot_program.inexact")
    assert "无法从一轮数据的中途精确续训" in "".join(
        harness.ciuic("status", run.id, "--lang", "zh").stdout.split()
    )
    harness.ciuic("pause", run.id)
    run.wait_for_end("paused")
    assert not [body for body in run.events(ev.AlertQueued) if "snapshots" in body.key]
