"""When ciuic ends a program, Python's resource tracker unlinks its named shared memory, as after a plain crash."""

import os
import secrets
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.system import process_tree
from tests.waiting import wait_for


@pytest.fixture
def block():
    path = Path("/dev/shm", f"block-{secrets.token_hex(6)}")
    yield path
    path.unlink(missing_ok=True)


def start(harness, block, *arguments, warm=False):
    harness.add("shared_block.py")
    gate = harness.gate(2, generation=1)
    settings = ["job.ranks_per_node=2", "checkpoint.resume=self", f"job.warm={str(warm).lower()}"]
    run = harness.run(sys.executable, "train.py", block.name, *arguments, settings=settings)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    assert block.exists()
    return run, gate


@pytest.mark.parametrize(
    ("rank", "warm"),
    [
        (1, False),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in ((0, False), (0, True), (1, True))),
    ],
)
def test_a_restart_finds_the_name_free(harness, block, rank, warm):
    run, gate = start(harness, block, *(["torch"] if warm else []), warm=warm)
    held = harness.gate(3, generation=1)
    gate.kill(rank)
    history = run.wait_for_end()
    held.open()
    assert [bool(item.warm) for item in history.generations] == [False, warm]


@pytest.mark.slow
@pytest.mark.parametrize(("command", "state"), [("pause", "paused"), ("cancel", "cancelled")])
def test_a_stopped_run_leaves_no_block(harness, block, command, state):
    run, _ = start(harness, block)
    harness.ciuic(command, run.id)
    run.wait_for_state(state)
    wait_for(lambda: not block.exists(), 30)


def test_a_tracker_that_does_not_end_is_killed_after_its_time():
    code = "import os; from multiprocessing.resource_tracker import main; main(os.dup(0))"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, process_group=0) as child:
        wait_for(lambda: process_tree.arguments_of(child.pid)[-1:] == [code])
        tracker = process_tree.read_process(child.pid)
        assert process_tree.kill_with_groups([tracker]) == [tracker]
        os.kill(child.pid, signal.SIGSTOP)
        assert os.WIFSTOPPED(os.waitpid(child.pid, os.WUNTRACED)[1])
        process_tree._trackers[tracker.pid, tracker.started] = 0.0
        process_tree.kill_with_groups([tracker])
        assert child.wait(60) == -signal.SIGKILL
