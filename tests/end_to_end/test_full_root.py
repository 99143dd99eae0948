"""SIGTERM while no supervisor can order the save: the root's disk is full, and the program's own is not."""

import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.peers import SAVE_DUE
from ciuic.system.process_tree import arguments_of, send
from tests.disks import fill, small_disk
from tests.end_to_end import test_several_nodes as several
from tests.end_to_end.test_run_id import COUNTER, ask_to_stop, command, held_at, steps, the_run

slow = pytest.mark.slow


@pytest.fixture
def ballast(harness):
    (harness.project / "counter.py").write_text(COUNTER)
    with small_disk(harness.root.path, 8):
        yield harness.root.path / ".ballast"


def test_sigterm_saves_and_the_next_start_waits_for_room_and_repeats_no_step(harness, ballast):
    box, gate = held_at(harness, 7, words := command(harness))
    fill(ballast)
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    again = harness.container(*words, host="second")
    again.expect("found the run")
    ballast.unlink()
    assert again.exit_code() == 0
    assert steps(harness) == list(range(20))
    assert not the_run(harness).events(ev.Judged)
    assert any("paused by SIGTERM" in text for text in harness.bot.texts())
    fill(ballast)
    assert harness.container(*words, host="third").exit_code() == 0


@slow
def test_a_paused_run_continues_once_there_is_room(harness, ballast):
    box, gate = held_at(harness, 7, words := command(harness))
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    fill(ballast)
    again = harness.container(*words, host="second")
    again.expect("No space left")
    ballast.unlink()
    assert again.exit_code() == 0
    assert steps(harness) == list(range(20))


@slow
def test_sigterm_saves_although_the_supervisor_is_frozen(harness, ballast):
    box, gate = held_at(harness, 7, words := command(harness))
    box.wait(lambda: the_run(harness).events(ev.SupervisorStarted), "a supervisor")
    (frozen,) = (
        it for it in box.processes() if "ciuic.supervisor.service.foreground" in arguments_of(it.pid)
    )
    send(frozen, signal.SIGSTOP)
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    assert harness.container(*words, host="second").exit_code() == 0
    assert steps(harness) == list(range(20))
    assert not the_run(harness).events(ev.Judged)


@slow
def test_sigterm_to_one_node_saves_on_all(harness, ballast):
    harness.variables["PYTHONUNBUFFERED"] = "1"  # output that is lost on the full disk fails the command
    job = several.Job(harness)
    gate = job.hold(7)
    fill(ballast)
    job.nodes[1].signal(signal.SIGTERM)
    job.asked()
    gate.open()
    assert job.nodes[1].exit_code() == 143
    ballast.unlink()
    job.start(1)
    assert job.exit_codes() == [0, 0]
    assert (job.steps(), job.causes()) == (list(range(20)), [])


@slow
@pytest.mark.train
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("ballast")
@pytest.mark.parametrize(
    ("program", "nodes"), [("snapshot_loop.py", 2), ("snapshot_trainer.py", 1), ("snapshot_trainer.py", 2)]
)
def test_keep_and_trainer_continue_from_that_save(harness, program, nodes):
    harness.add(program)
    job = several.Job(harness, *(several.TRAIN if nodes > 1 else (sys.executable, "train.py")), count=nodes)
    gate, last = job.hold(3), job.nodes[nodes - 1]
    fill(ballast := harness.root.path / ".ballast")
    last.signal(signal.SIGTERM)
    job.wait(lambda: all(SAVE_DUE in beat.health for beat in job.run.heartbeats()), "the agents' signals")
    sequence = max(beat.sequence for beat in job.run.heartbeats())
    job.wait(lambda: min(beat.sequence for beat in job.run.heartbeats()) > sequence + 10, "their next polls")
    gate.open()
    assert last.exit_code() == 143
    for node in job.nodes.values():
        node.kill()
    ballast.unlink()
    job.start()
    assert job.exit_codes() == [0] * nodes
    lines = (harness.project / "events").read_text().splitlines()
    assert (len(lines), job.causes()) == (len(set(lines)), [])
    assert 3 <= job.run.history().newest.newest.resume_step < 10  # the program's own first save
