"""What a program leaves running goes on after a local run that completes, and after no other."""

import fcntl
import shlex
import shutil
import sys

import pytest

from ciuic.agent.workers.progress_records import page_directory
from ciuic.states import JobState
from ciuic.system.process_tree import arguments_of, environment_of, read_table
from ciuic_hook.shared.warm_protocol import TEMPLATE
from tests.end_to_end.test_several_nodes import Job
from tests.waiting import wait_for

slow = pytest.mark.slow
WAYS = ("popen", "group", "nohup", "setsid", "bare", "daemon")
PROGRAM = (sys.executable, "train.py")
# Starts its arguments in the background, and exits when they have arrived at a gate.
BACKGROUND = '"$@" >out.txt 2>err.txt & until [ -s gates/*.arrivals ]; do sleep 0.05; done'


@pytest.fixture
def late(harness):
    harness.add("detaching.py")
    return harness.gate(0, "late")


def living(harness, ways):
    found = []
    for way in ways:
        with (harness.project / f"{way}.lock").open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                found.append(way)
    return found


def until_closed(run, state="completed"):
    run.wait_for_end(state)
    wait_for(lambda: run.history().newest.ended, what=run.describe)
    return run.history().newest.ended


def finish(harness, late, ways):
    assert living(harness, ways) == list(ways)
    late.open()
    wait_for(lambda: not living(harness, ways))
    assert [way for way in ways if (harness.project / f"{way}.done").exists()] == list(ways)


def processes_of(run):
    marked = (item for item in read_table().values() if item.alive)
    return [
        item for item in marked if environment_of(item.pid).get("CIUIC_RUN_DIR") == str(run.directory.path)
    ]


def test_they_outlive_the_run_its_removal_and_a_later_run_with_its_id(harness, late):
    start = ("run", "--follow", "--id=job", *harness._options(()), "--")
    harness.ciuic(*start, *PROGRAM, *WAYS)
    run = harness.adopt(harness.root.run("job"))
    assert until_closed(run).job_state == JobState.ENDED_OK
    ours = (arguments_of(item.pid) for item in processes_of(run))
    assert not [words for words in ours if "ciuic.agent.workers.fork_server" in words]
    harness.ciuic("rm", "job")
    assert not run.directory.path.exists()
    harness.ciuic(*start, "false", check=False)
    until_closed(run, "failed")
    finish(harness, late, WAYS)


@slow
@pytest.mark.parametrize(
    "settings", [(), ("job.launch=once",), ("job.launch=node",), ("job.spare_nodes=1",)], ids=str
)
@pytest.mark.parametrize("shell", [(), ("sh", "-c", '"$@"; true', "sh")], ids=["direct", "shell"])
def test_they_outlive_the_run_in_each_launch_mode(harness, late, shell, settings):
    run = harness.run(*shell, *PROGRAM, *WAYS, settings=settings)
    harness.supervise()
    until_closed(run)
    finish(harness, late, WAYS)


@slow
def test_they_outlive_a_node_of_several(harness, late):
    script = f'if [ "$PET_NODE_RANK" = 1 ]; then exec {shlex.join([*PROGRAM, *WAYS])}; fi'
    job = Job(harness, "sh", "-c", script)
    job.words = ["sh", "-c", '"$@" && touch "returned-$PET_NODE_RANK"; sleep infinity', "sh", *job.words]
    for rank in range(2):
        job.start(rank)
    wait_for(lambda: len(list(harness.project.glob("returned-*"))) == 2, 200)
    finish(harness, late, WAYS)


@pytest.mark.parametrize(
    "end", ["failed", pytest.param("paused", marks=slow), pytest.param("cancelled", marks=slow)]
)
def test_they_end_with_a_run_that_does_not_complete(harness, late, end):
    harness.variables["CODE"] = "78"
    gate = harness.gate(1)
    run = harness.run(*PROGRAM, *WAYS)
    harness.supervise()
    run.wait(gate.held, "the program at its end")
    if end == "failed":
        gate.open()
    else:
        harness.ciuic("pause" if end == "paused" else "cancel", run.id)
    until_closed(run, end)
    assert not living(harness, WAYS)


@slow
@pytest.mark.parametrize("mode", ["rank", "once"])
def test_the_hook_does_nothing_in_them(harness, late, mode):
    ways = ("torch", "late-torch")
    run = harness.run(*PROGRAM, *ways, settings=[f"job.launch={mode}"])
    harness.supervise()
    until_closed(run)
    assert TEMPLATE not in {item.name for item in processes_of(run)}
    shared = page_directory(run.directory, 1, 1).parent
    harness.ciuic("rm", run.id)
    finish(harness, late, ways)
    assert [(harness.project / f"{way}.err").read_text() for way in ways] == ["", ""]
    assert not run.directory.path.exists()
    assert not shared.exists()


@slow
@pytest.mark.parametrize("program", ["snapshot_loop.py", "snapshot_trainer.py"])
def test_a_training_in_the_background_goes_on_as_without_ciuic(harness, program):
    harness.add(program)
    gate = harness.gate(3)
    run = harness.run("sh", "-c", BACKGROUND, "sh", *PROGRAM, settings=["checkpoint.memory_interval_steps=1"])
    harness.supervise()
    until_closed(run)
    shared = page_directory(run.directory, 1, 1).parent
    survivors = processes_of(run)
    assert survivors
    shutil.rmtree(run.directory.path)
    gate.open()
    wait_for(lambda: not processes_of(run), 200)
    errors = (harness.project / "err.txt").read_text()
    assert "ciuic" not in errors
    assert (harness.project / "events").read_text() == (harness.control(*PROGRAM) / "events").read_text(), (
        errors
    )
    assert not run.directory.path.exists()
    assert not shared.exists()
