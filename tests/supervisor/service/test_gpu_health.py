"""GPU faults under real agents and a real supervisor on one machine, with a scripted driver."""

import os
import signal

import pytest

from ciuic.formats.journal import events as ev
from tests.waiting import wait_for


@pytest.fixture(autouse=True)
def all_gpus_visible(monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


def train(harness):
    gate = harness.gate(7)  # a drain restarts only a run that has a checkpoint
    run = harness.standin(ranks=1, settings=["job.gpus_per_node=2"])
    harness.supervise()
    return run, gate


def test_a_hardware_xid_ends_the_run_and_an_application_xid_does_not(harness, gpus):
    gpus.say({}, {"ecc": 2}, {})
    run, gate = train(harness)
    run.wait_at(gate)
    gpus.xid(2, 79)
    gpus.xid(0, 31)
    wait_for(
        lambda: "GPU 0 reported Xid 31" in run.directory.attempt(1).log("0").read_text(), what="the note"
    )
    os.kill(gate.pid(), signal.SIGKILL)
    wait_for(lambda: run.events(ev.Recovered), what="the restart")
    gpus.xid(1, 48)
    run.wait_for_end("failed")
    assert run.verdicts() == [(1, 1, "crashed", "signal"), (1, 2, "node-lost", "gpu-hardware")]
    wait_for(lambda: any("GPU 1 报告 Xid 48" in text for text in harness.bot.texts()), what="the alert")
    for command in ("status", "explain"):
        assert "on node 0, GPU 1 reported Xid 48" in shown(harness, command, run, "en")
        assert "节点 0 的 GPU 1 报告 Xid 48" in shown(harness, command, run, "zh")


def shown(harness, command, run, language):
    return " ".join(harness.ciuic(command, run.id, "--lang", language).stdout.split())


def test_a_crash_is_blamed_on_the_gpu_that_the_check_finds(harness, gpus):
    """Only the check after a crash counts this error, so the exit record must have waited for it."""
    gpus.say({}, {})
    run, gate = train(harness)
    run.wait_at(gate)
    gpus.say({}, {"handle": -999})
    os.kill(gate.pid(), signal.SIGABRT)
    run.wait_for_end("failed")
    assert run.verdicts() == [(1, 1, "node-lost", "gpu-hardware")]


@pytest.mark.slow  # a third kind of GPU fault
def test_a_gpu_that_is_lost_from_the_start_ends_the_run_at_once(harness, gpus):
    gpus.say({}, {"handle": -15})
    run, _ = train(harness)
    assert "GPU 1 is lost" in run.wait_for_end("failed").reason
    assert run.verdicts() == [(1, 1, "node-lost", "gpu-hardware")]


def test_a_contained_error_only_warns_and_drain_p2p_restarts(harness, gpus):
    gpus.say({"recovery": 0}, {"recovery": 0})
    run, gate = train(harness)
    run.wait_at(gate)
    contained = {"recovery": 4, "ecc": 1, "pending": 1}
    gpus.say({"recovery": 0}, contained)
    wait_for(
        lambda: run.verdicts() or any("GPU 1 的显存错误已被隔离" in text for text in harness.bot.texts())
    )
    assert run.verdicts() == []
    gpus.say({"recovery": 3}, contained)
    reason = run.wait_for_end("failed").reason  # this driver never clears it
    assert run.verdicts()[0] == (1, 1, "crashed", "gpu-error")
    assert "GPU 0 requires a recovery action (drain p2p)" in reason
    assert "GPU 1" not in reason
