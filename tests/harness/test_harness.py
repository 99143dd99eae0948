"""Gates hold exactly what they name, and after a barrier ciuic's record is current without any further wait."""

import json
import os
import signal
import subprocess
import sys

import pytest

from contract.journaling import events as ev
from tests.harness.harness import STANDIN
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
    assert gate.wait() == [(1, process.pid, 0, 2)]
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
    assert [item.pid for item in second.wait()] == [process.pid]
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
    with pytest.raises(AssertionError, match=r"completed .* without 1 ranks at gate step-99"):
        run.wait_at(unreached)
