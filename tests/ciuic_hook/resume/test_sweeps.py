"""Sweeps in which a trial diverges, compared with the same program without ciuic."""

import shlex
import sys

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.journal.events import AlertQueued
from ciuic_hook.shared.saves.ledger import Kind, of_kind

slow = pytest.mark.slow


def start(harness, arguments, *settings):
    harness.add("sweep.py")
    command = [sys.executable, "train.py", *arguments.split()]
    if command[2] == "shell":
        command = [
            "bash",
            "-ec",
            "; ".join(shlex.join([*command[:2], command[3], rate]) for rate in command[4:]),
        ]
    run = harness.run(*command, settings=settings)
    harness.supervise()
    return run, command


def alerts(run):
    return "\n".join(item.text["en"] for item in run.events(AlertQueued))


def assert_same_scores(harness, command):
    ours, plain = (
        {path.name: path.read_text() for path in folder.glob("*.score")}
        for folder in (harness.project, harness.control(*command))
    )
    assert ours == plain
    assert ours["1e30.score"] == "nan"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("arguments", "starts"),
    [
        ("loop 1e30 0.01 1e31 0.03", 1),
        *(
            pytest.param(*case, marks=slow)
            for case in [
                ("trainer 1e30 0.01 1e31 0.03", 2),
                ("lightning 1e30 1e31 0.03", 2),
                ("keep 1e30 0.03", 2),
                ("trainer 0.01 1e30 0.03", 1),
                ("shell loop 0.01 1e30 0.03", 1),
                ("shell loop 1e30 0.03", 1),
                ("shell trainer 1e30 0.03", 2),
                ("keep children 1e30 1e31 0.03", 2),
                ("loop forks 1e30 0.03", 1),
            ]
        ),
    ],
)
def test_a_sweep_goes_on_after_a_trial_that_diverges(harness, arguments, starts):
    run, command = start(harness, arguments)
    history = run.wait_for_end()
    assert history.at == (1, starts)
    assert "the weights of rank 0 became NaN or Inf at step" in alerts(run)
    assert "began another" in history.reason
    assert "out/0.01" not in alerts(run)
    assert_same_scores(harness, command)


@slow
@pytest.mark.parametrize("framework", ["loop", "trainer", "lightning", "shell loop", "loop forks"])
def test_a_sweep_whose_last_trial_diverges_writes_its_results_and_fails(harness, framework):
    run, command = start(harness, f"{framework} 0.01 1e30")
    history = run.wait_for_end("failed")
    assert history.at == (1, 1)
    assert "became NaN or Inf at step" in history.reason
    assert "its last training diverged" in history.reason
    assert "out/0.01" not in alerts(run)
    assert_same_scores(harness, command)


@slow
@pytest.mark.parametrize("setting", ["supervisor.max_failures=1", "supervisor.rules.nan.retry=never"])
def test_no_program_is_ended_for_a_restart_that_the_limits_forbid(harness, setting):
    run, command = start(harness, "keep 1e30 0.03", setting)
    assert run.wait_for_end().at == (1, 1)
    assert_same_scores(harness, command)


@slow
@pytest.mark.parametrize("framework", ["trainer", "lightning", "keep"])
def test_the_next_trial_has_checkpoints_and_snapshots_and_survives_a_kill(harness, framework):
    gate = harness.gate(7, "0.03")
    run, command = start(harness, f"{framework} 0.01 1e30 0.03", "checkpoint.memory_interval_steps=1")
    run.wait_at(gate)
    run.wait_for_snapshot(6)
    doubted = of_kind(Ledger(run.directory).read(), Kind.DOUBTED)
    assert {item.folder for item in doubted} == {str(harness.project / "out/1e30")}
    gate.kill()
    run.wait_for_end()
    assert run.history().at == (1, 2)
    starts = of_kind(Ledger(run.directory).read(), Kind.STARTED)
    assert all(item.step != 0 for item in starts if item.generation == 2)
    assert not list(run.directory.path.glob("protected/incomplete/*"))
    assert_same_scores(harness, command)


@slow
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_a_diverged_trial_is_still_a_later_one_after_a_restart(harness, framework):
    gate = harness.gate(2, "1e30")
    run, _ = start(harness, f"{framework} 0.01 1e30")
    run.wait_at(gate)
    gate.kill()
    assert run.wait_for_end("failed").at == (1, 2)


@slow
@pytest.mark.parametrize(
    ("arguments", "rule", "starts"),
    [("trainer 0.01 1e30", "stop", 1), ("trainer stages 0.01 1e30", "roll-back", 2)],
)
def test_stop_and_a_later_stage_fail_without_naming_another_trainings_checkpoint(
    harness, arguments, rule, starts
):
    run, _ = start(harness, arguments, f"numerics.on_nan={rule}")
    run.wait_for_end("failed")
    assert run.history().at == (1, starts)
    assert "no finite checkpoint is known" in run.history().reason


@slow
@pytest.mark.parametrize("framework", ["lightning", "keep"])
def test_deleted_trials_leave_no_copy(harness, framework):
    gate = harness.gate(7, "0.03")
    run, command = start(harness, f"{framework} deletes 0.01 1e30 0.03")
    run.wait_at(gate)
    assert len(list(run.directory.path.glob("protected/kept/*/*"))) == 1
    gate.kill()
    run.wait_for_end("failed")
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert_same_scores(harness, command)


ENDS_FIRST = """
import os, gate
if os.environ["RANK"] == "0":
    print("step 1 loss 2.0\\nstep 2 loss nan\\nstep 3 loss nan")
else:
    gate.reach(0)
    open("results", "w").close()
"""


def test_a_node_that_ends_in_nan_does_not_cut_off_another_that_writes_the_results(harness):
    (harness.project / "ends.py").write_text(ENDS_FIRST)
    gate = harness.gate(0)
    shape = ["job.nodes=2", "job.ranks_per_node=1", "job.launch=rank"]
    run = harness.run(sys.executable, "ends.py", settings=shape)
    harness.supervise()
    run.wait(lambda: gate.arrivals() and any(beat.non_finite for beat in run.heartbeats()), "NaN")
    run.wait(
        lambda: any(item.exit_code == 0 for beat in run.heartbeats() for item in beat.workers), "an exit"
    )
    run.settle()
    assert not run.history().failures
    gate.open()
    assert "its last training diverged" in run.wait_for_end("failed").reason
    assert (harness.project / "results").exists()
