"""Gates hold exactly what they name, and after a barrier ciuic's record is current without any further wait."""

import json
import os
import signal
import subprocess
import sys

import pytest

from ciuic.formats.journal import events as ev
from tests.harness.harness import STANDIN, Harness
from tests.harness.run import is_running
from tests.standin import expected_losses
from tests.waiting import freeze

COUNT = "import gate\nfor step in range(4):\n    gate.reach(step)\n    print(step, end='', flush=True)"


@pytest.fixture
def count(harness):
    """A program without ciuic. It prints each step that it passes into the returned file."""

    def start(**variables):
        with (output := harness.folder / f"output-{'-'.join(variables.values())}").open("w") as file:
            environment = harness.environment() | variables
            process = subprocess.Popen(
                [sys.executable, "-c", COUNT], cwd=harness.project, env=environment, stdout=file
            )
        return process, output

    return start


def standin(harness, *settings, nodes=1):
    harness.add(STANDIN)
    (recipe := harness.project / "recipe.toml").write_text("run.steps = 20\ncheckpoint.interval_steps = 5\n")
    command = json.dumps([sys.executable, str(harness.project / "train.py"), "--step-time=0"])
    shape = (f"job.nodes={nodes}", f"job.ranks_per_node={2 // nodes}")
    return harness.submit(recipe, f"job.command={command}", *shape, *settings)


def test_a_gate_holds_its_step_rank_and_generation_until_it_is_opened(harness, count):
    gate = harness.gate(2, rank=1, generation=2)
    for rank, generation in (("0", "2"), ("1", "1"), ("11", "2"), ("1", "22")):
        process, output = count(RANK=rank, CIUIC_GENERATION=generation)
        assert (process.wait(60), output.read_text()) == (0, "0123")
    process, output = count(RANK="1", CIUIC_GENERATION="2")
    gate.wait()
    assert gate.pid(1) == process.pid
    assert output.read_text() == "01"
    gate.open()
    assert (process.wait(60), output.read_text()) == (0, "0123")


def test_a_killed_rank_does_no_further_step_and_a_second_gate_can_hold_the_same_place(harness, count):
    first = harness.gate(2)
    process, output = count()
    first.wait()
    second = harness.gate(2)
    first.kill()
    assert (process.wait(60), output.read_text()) == (-signal.SIGKILL, "01")
    process, _ = count()
    second.wait()
    assert second.pid() == process.pid
    second.open()
    assert process.wait(60) == 0


@pytest.mark.parametrize("lagging", ["monitor.beat_s=1", "supervisor.tick_s=1"])
def test_after_the_barrier_the_record_shows_the_step_and_the_save_before_it(harness, lagging):
    gates = [harness.gate(step) for step in (10, 12, 15)]
    run = standin(harness, lagging, nodes=2)
    harness.supervise()
    for gate in gates:
        run.wait_at(gate, ranks=2)
        assert run.history().saved_step == gate.step // 5 * 5
        assert [worker.step for beat in run.heartbeats() for worker in beat.workers] == [gate.step] * 2
        gate.open()


def test_faults_are_aimed_at_a_save_and_at_the_restart(harness):
    saving, restarting = harness.gate(10, "save", generation=1), harness.gate(0, "start", generation=2)
    run = standin(harness)
    harness.supervise()
    for gate in (saving, restarting):
        run.wait_at(gate, ranks=2)
        gate.kill(rank=1)
    run.wait_for_end()
    assert [(item.generation, tuple(item.suspects)) for item in run.events(ev.Judged)] == [
        (1, (1,)),
        (2, (1,)),
    ]
    assert [(item.generation, item.step) for item in run.events(ev.GenerationResumed)][-1] == (3, 5)
    assert run.losses() == expected_losses(20)


def test_a_barrier_passes_over_frozen_processes_and_fails_when_the_run_has_ended(harness):
    gate, unreached = harness.gate(5), harness.gate(99)
    run = standin(harness)
    supervisor = harness.supervise()
    run.wait_at(gate, ranks=2)
    frozen = [supervisor.pid, *(beat.pid for beat in run.heartbeats())]
    for pid in frozen:
        freeze(pid)
    run.settle()
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    gate.open()
    with pytest.raises(AssertionError, match=r"ended without 1 ranks at gate step-99.*it is completed"):
        run.wait_at(unreached)


def test_a_gate_counts_no_dead_rank_and_cannot_be_used_twice(harness, count):
    gate = harness.gate(1)
    first, _ = count(RANK="0")
    second, _ = count(RANK="1")
    gate.wait(ranks=2)
    first.kill()
    first.wait()
    with pytest.raises(AssertionError, match=r"rank 0 is not at gate step-1.*holds the ranks \[1\]"):
        gate.kill(rank=0)
    gate.kill(rank=1)
    second.wait()
    with pytest.raises(AssertionError, match="opened for good"):
        gate.wait()


def test_a_wait_names_a_missing_or_failed_supervisor(harness):
    gate = harness.gate(5)
    run = standin(harness)
    run.wait_at(gate, ranks=2)
    with pytest.raises(AssertionError, match=r"holds the ranks \[0, 1\]; no supervisor is running"):
        run.wait_for_end(seconds=0)
    harness.supervise("--nonsense").wait()
    with pytest.raises(AssertionError, match=r"(?s)a supervisor has exited with 2.*nonsense"):
        run.settle()


def test_the_job_of_a_failed_run_does_not_outlive_the_harness(tmp_path):
    with Harness(tmp_path) as harness:
        run = harness.run(sys.executable, "-c", "import missing")
        harness.supervise()
        run.wait_for_end("failed")
    assert [is_running(beat.pid) for beat in run.heartbeats()] == [False]


def test_a_request_that_does_not_wait_names_the_state_of_the_held_run(harness):
    gate = harness.gate(7)
    run = standin(harness)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    asked = harness.ciuic("pause", run.id, "--wait=0", check=False)
    assert "The run is running" in " ".join(asked.stdout.split())


@pytest.mark.slow
def test_a_held_rank_is_a_hang_once_the_timeouts_are_lowered(harness):
    gate = harness.gate(7, rank=1, generation=1)
    run = standin(harness, "monitor.step_s=3", "monitor.first_step_s=3")
    harness.supervise()
    run.wait_for_end()
    assert [(item.verdict, item.step) for item in run.events(ev.Judged) if item.verdict != "stalled"] == [
        ("hung", 7)
    ]
    assert not gate.held()
