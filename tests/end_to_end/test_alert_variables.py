"""A run whose alerts had a receiver, and a later command in a shell without its variable."""

import shlex

import pytest

from ciuic.formats.journal import events as ev
from ciuic.supervisor.adapters.leadership import current_holder
from tests.end_to_end.test_run_id import COUNTER, PROGRAM, ask_to_stop, command, held_at, steps, the_run
from tests.terminal import CIUIC
from tests.waiting import wait_for

slow = pytest.mark.slow
KEY = "CIUIC_WECOM_KEY"
BARE = ("env", "-u", KEY)


@pytest.fixture(autouse=True)
def counter(harness):
    (harness.project / "counter.py").write_text(COUNTER)


def paused(harness, *settings):
    """By SIGTERM to its container."""
    words = command(harness, settings=["checkpoint.resume=self", *settings])
    box, gate = held_at(harness, 7, words)
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    return words


@pytest.mark.parametrize("variable", [KEY, pytest.param("TEAM_BOT", marks=slow)])
def test_resume_refuses_until_the_user_has_chosen(harness, variable):
    harness.variables[variable] = harness.bot.key
    paused(harness, f"alerts.wecom.key_env={variable}")
    harness.variables[variable] = ""
    for _ in range(2):
        refused = harness.ciuic("resume", "job", "--follow", check=False)
        assert refused.returncode == 1
        assert f"export {variable}, " in refused.stderr
    assert the_run(harness).history().state == "paused"
    harness.ciuic(*shlex.split(refused.stderr.splitlines()[-1])[1:], "--follow")
    assert steps(harness) == list(range(20))
    assert not the_run(harness).history().warnings


@slow
def test_a_repeated_command_refuses_and_goes_on_with_the_variable(harness):
    words = paused(harness)
    bare = harness.container(*BARE, *words)
    assert bare.exit_code() == 77
    assert f"export {KEY}, " in bare.output()
    assert "does not continue the run" not in bare.output()
    again = harness.container(*words)
    assert again.exit_code() == 0
    assert "no longer sent" not in again.output()
    assert any("its command was started again" in text for text in harness.bot.texts())


@slow
def test_a_resume_that_leaves_the_start_to_the_runs_command_needs_no_variable(harness):
    words = paused(harness)
    assert KEY in harness.ciuic("resume", "job", **{KEY: ""}).stdout
    assert harness.container(*words).exit_code() == 0


@slow
def test_the_variable_of_a_running_supervisor_counts_and_that_of_the_shell_does_not(harness):
    gate = harness.gate(7)
    run = harness.run(*PROGRAM, settings=["checkpoint.resume=self"])
    first = harness.supervise()
    run.wait(lambda: gate.arrivals() and run.events(ev.SupervisorStarted), "a supervised start")
    harness.ciuic("cancel", run.id)
    harness.ciuic("resume", run.id, **{KEY: ""})
    harness.ciuic("cancel", run.id)
    first.kill()
    first.wait()
    second = harness.supervise(**{KEY: ""})
    wait_for(lambda: (holder := current_holder(harness.root)) and holder.pid == second.pid, what="its start")
    assert f"export {KEY}, " in harness.ciuic("resume", run.id, check=False).stdout


@slow
@pytest.mark.parametrize("how", ["resume", "repeated"])
def test_a_job_that_was_not_stopped_is_supervised_with_a_warning(harness, how):
    box, gate = held_at(harness, 7, words := command(harness))
    box.wait(lambda: the_run(harness).events(ev.SupervisorStarted), "a supervisor")
    box.kill()
    gate.open()
    bare = harness.container(*BARE, *(words if how == "repeated" else [CIUIC, "resume", "--follow", "job"]))
    assert bare.exit_code() == 0
    assert f"Warning: alerts that need {KEY}" in bare.output()
