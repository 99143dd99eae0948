"""Programs that exit with 0 too soon, do not exit, or deadlock, under real agents and a real supervisor."""

import os
import sys

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.journal import events as ev
from ciuic_hook.shared.saves.ledger import Kind, of_kind
from tests.ciuic_hook.resume.test_nan_runs import NUMBERED, PROGRAMS, TORCHRUN, Run
from tests.waiting import wait_for

slow = pytest.mark.slow
QUICK = "monitor.hang_floor_s = 2.0\nmonitor.hang_grace_s = 5.0"
pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def start(harness, tmp_path):
    def run(program, arguments, *settings):
        words, python = arguments.split(), sys.executable
        if "old" in words:
            python = os.environ.get("CIUIC_OLD_PYTHON") or pytest.skip("CIUIC_OLD_PYTHON is not set")
        command = [python, *(TORCHRUN if "ranks" in words else ()), PROGRAMS / f"ending_{program}.py", *words]
        return Run(harness, tmp_path, command, [*([] if "trainer" in words else [NUMBERED]), *settings])

    return run


def failures(run):
    return [item for item in run.run.events(ev.Judged) if not isinstance(item, ev.Noticed)]


@pytest.mark.parametrize("arguments", ["timed", pytest.param("timed bar", marks=slow)])
def test_a_timed_exit_is_continued_until_the_total(start, arguments):
    run = start("log", arguments)
    run.ends("completed")
    assert run.starts == [0, 10, 20]
    assert [(item.cause, item.step) for item in failures(run)] == [("early-exit", 10), ("early-exit", 20)]
    assert "at step 10 of 30" in run.alerts[0]


@slow
@pytest.mark.parametrize("arguments", ["skips", "skips bar"])
def test_a_restart_that_exits_behind_the_failure_has_not_completed(start, arguments):
    run = start("log", arguments)
    assert "had reached step 15" in run.ends("failed").reason
    assert "had reached step 15" in run.alerts[-1]
    assert run.starts == [0, 10]


@pytest.mark.parametrize(
    ("program", "arguments", "said"),
    [
        ("log", "silent", "at step 10 of 30"),
        pytest.param("log", "silent bar", "at step 10 of 30", marks=slow),
        pytest.param("log", "timed unsaved", "at step 10 of 30, without having saved", marks=slow),
        pytest.param("torch", "trainer stops", "at step 14 of 30; it stopped early", marks=slow),
        pytest.param("torch", "trainer exits", "at step 14 of 30", marks=slow),
    ],
)
def test_an_early_exit_with_0_is_the_programs_decision(start, program, arguments, said):
    run = start(program, arguments)
    assert said in run.ends("completed").reason
    assert said in run.alerts[-1]
    assert ("perhaps unfinished" in run.alerts[-1]) == ("stops" not in arguments)
    assert (run.starts, failures(run)) == ([0], [])
    assert not list(run.project.glob("out/ciuic-*"))  # no snapshot is written


@slow
def test_trainer_4_continues_in_a_stream_that_it_had_repeated(start):
    run = start("torch", "trainer stream dies old")
    assert run.ends("completed").reason.endswith("step 30")
    assert run.starts == [0, 10]


@slow
def test_a_trainer_that_finds_no_data_after_a_restart_has_not_finished(start):
    run = start("torch", "trainer stream vanishes dies")
    assert "had reached step" in run.ends("failed").reason
    assert not of_kind(Ledger(run.run.directory).read(), Kind.FINISHED)


@slow
def test_a_trainer_whose_data_ends_short_of_its_total_is_pointed_out(start):
    run = start("torch", "trainer stream once")
    assert "step 8 of 30" in run.ends("completed").reason
    assert "perhaps unfinished" in run.alerts[-1]


@slow
def test_an_error_in_an_evaluation_is_named_as_such(start):
    run = start("torch", "trainer evaluates")
    assert "in the evaluat" in run.ends("failed").reason
    assert "eval_accumulation_steps" in run.alerts[-1]


@slow
def test_a_deadlock_that_recurs_stops_the_run(start):
    run = start("torch", "ranks alone", "monitor.hang_floor_s = 2.0")
    assert "2 times in a row" in run.ends("failed").reason
    assert "same collectives" in run.alerts[-1]


@slow
def test_a_program_without_torch_does_not_outlive_its_exception(harness, tmp_path):
    command = ["sh", "-c", '"$@"; exit $?', "sh", sys.executable, PROGRAMS / "ending_log.py", "raises"]
    run = Run(harness, tmp_path, command, [NUMBERED])
    run.ends("completed")
    assert "ValueError: bad batch" in failures(run)[0].reason


@slow
def test_a_command_that_does_not_wait_for_its_training_is_pointed_out(harness, tmp_path):
    script = '"$@" & while [ ! -e step-10.json ]; do sleep 0.1; done'
    command = ["sh", "-c", script, "sh", sys.executable, *TORCHRUN, PROGRAMS / "ending_torch.py", "locks"]
    assert "still training (2)" in Run(harness, tmp_path, command, [NUMBERED]).ends("completed").reason


@pytest.mark.parametrize(
    "arguments",
    ["raises", pytest.param("raises trainer", marks=slow), pytest.param("raises ranks old", marks=slow)],
)
def test_an_exception_is_a_crash_although_a_thread_lives_on(start, arguments):
    run = start("torch", arguments)
    run.ends("completed")
    (failure,) = failures(run)
    assert (failure.verdict, "ValueError: bad batch" in failure.reason) == ("crashed", True)


@slow
@pytest.mark.parametrize(
    ("program", "arguments"),
    [("log", "leaves ranks"), ("torch", "exits ranks"), ("torch", "exits ranks trainer")],
)
def test_a_rank_that_exits_while_the_others_wait_is_named(start, program, arguments):
    run = start(program, arguments)
    run.ends("completed")
    (failure,) = failures(run)
    assert failure.suspects == (1,)
    assert "rank 1 exited with 0" in run.alerts[0]


@slow
@pytest.mark.parametrize(
    ("program", "arguments"), [("log", "lingers"), ("torch", "lingers"), ("torch", "lingers trainer")]
)
def test_a_hang_at_exit_is_shown_and_alerted(start, program, arguments):
    run = start(program, arguments, QUICK)
    wait_for(lambda: any("Hang after training" in text for text in run.alerts), seconds=120, what="the alert")
    assert "neither exited nor worked" in run.show("status")
    (run.project / "go").touch()
    run.ends("completed")
    assert not failures(run)


@pytest.mark.parametrize(
    "arguments",
    [
        "receives",
        *(
            pytest.param(text, marks=slow)
            for text in ("groups", "broadcast", "backward", "handles", "receives old", "receives trainer")
        ),
    ],
)
def test_a_provable_deadlock_restarts_without_a_grace_period(start, arguments):
    run = start("torch", f"ranks {arguments}", "monitor.hang_floor_s = 2.0")
    run.ends("completed")
    (failure,) = failures(run)
    assert (failure.verdict, failure.limits["mismatch"]) == ("hung", True)


@slow
@pytest.mark.parametrize("arguments", ["locks", "locks ranks", "locks ranks trainer"])
def test_an_idle_deadlock_restarts_after_the_grace_period_and_never_looks_healthy(start, arguments):
    run = start("torch", arguments, QUICK)
    run.ends("completed")
    (failure,) = failures(run)
    assert failure.limits["setting"] == "monitor.hang_grace_s"
    assert failure.suspects == (int("ranks" in arguments),)
    assert run.run.history().stalls[-1].over is None


@slow
@pytest.mark.parametrize("arguments", ["rollout", "rollout trainer"])
def test_long_work_between_short_steps_is_not_killed_and_is_learned(start, arguments):
    run = start("torch", arguments, QUICK)
    assert [item.over is not None for item in run.ends("completed").stalls] == [True]
    assert not failures(run)
