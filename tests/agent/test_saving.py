"""A pause or the time limit, for custom scripts that can and cannot save."""

import os
import signal

import pytest

from ciuic.agent.command.ranks.causes import UNSAVED
from ciuic.states import ControlPhase
from tests.agent.launchers import exits_of, in_script, launcher_command, rank_command, running
from tests.trials import alive
from tests.waiting import freeze, wait_for

slow = pytest.mark.slow


def some_beats_later(trial):
    sequence = wait_for(lambda: trial.beat("0")).sequence
    wait_for(lambda: (beat := trial.beat("0")) and (beat.sequence > sequence + 5 or beat.done_code))


@pytest.mark.parametrize("hook", [True, pytest.param(False, marks=slow)])
def test_the_launcher_cuts_off_no_rank_that_saves(start, tmp_path, hook):
    command = in_script(launcher_command(tmp_path, "saves"), "touch next-line")
    eager = {"LAUNCHER_POLL_S": "0.001"}  # it would see the first exit before the agent does
    trial, pids = running(start, tmp_path, command, hook=hook, workdir=str(tmp_path), environment=eager)
    trial.order(ControlPhase.SAVE)
    wait_for(lambda: not alive(pids[1]), what=trial.log)
    some_beats_later(trial)
    (tmp_path / "release").touch()
    assert trial.end().exit == "75", trial.log()
    assert (tmp_path / "model.pt").read_text() == "first half, second half"
    assert [(one.stand_in, one.code) for one in exits_of(trial)] == [(True, 75)], trial.log()
    assert not (tmp_path / "next-line").exists()


@slow
def test_a_program_that_cannot_save_is_ended_after_the_file_that_it_writes(start, tmp_path):
    trial, pids = running(start, tmp_path, launcher_command(tmp_path))
    (tmp_path / "write-0").touch()
    wait_for((tmp_path / "model.pt").exists)
    os.kill(trial.beat("0").pid, signal.SIGUSR1)
    some_beats_later(trial)
    (tmp_path / "release").touch()
    assert trial.end(25).exit == "75", trial.log()
    assert (tmp_path / "model.pt").read_text() == "first half, second half"
    assert [one.code for one in exits_of(trial)] == [UNSAVED]
    assert not any(map(alive, pids))


@pytest.mark.parametrize("launch", ["rank", pytest.param("node", marks=slow)])
def test_a_pause_does_not_wait_for_a_stopped_rank(start, tmp_path, launch):
    command = (rank_command if launch == "rank" else launcher_command)(tmp_path, "saves")
    trial, pids = running(start, tmp_path, command, launch=launch, ranks_per_node=2)
    freeze(pids[0])
    trial.order(ControlPhase.SAVE)
    assert trial.end().exit == "75", trial.log()
    assert UNSAVED in [one.code for one in exits_of(trial)]
    assert not any(map(alive, pids))


@slow
@pytest.mark.parametrize("launch", ["rank", "node"])
def test_a_pause_ends_the_remaining_ranks_when_one_has_died(start, tmp_path, launch):
    command = rank_command(tmp_path) if launch == "rank" else launcher_command(tmp_path)
    trial, pids = running(start, tmp_path, command, launch=launch, ranks_per_node=2)
    freeze(pids[0])  # so that the launcher cannot end it
    os.kill(pids[1], signal.SIGKILL)
    exits_of(trial)
    trial.order(ControlPhase.SAVE)
    wait_for(lambda: not alive(pids[0]), what=trial.log)


@slow
@pytest.mark.parametrize(("launch", "hook"), [("rank", True), ("rank", False), ("once", False)])
def test_the_signal_reaches_a_program_inside_a_shell(start, tmp_path, launch, hook):
    (tmp_path / "release").touch()
    command = in_script(rank_command(tmp_path, "saves"), "exit $?")
    trial, _ = running(start, tmp_path, command, ranks=1, hook=hook, launch=launch)
    trial.order(ControlPhase.SAVE)
    assert trial.end().exit == "75", trial.log()
    assert [one.code for one in exits_of(trial)] == [75]
