"""A real run is hurt from outside; a real supervisor saves it."""

import json
import os
import signal

import pytest

from ciuic.formats.checkpoints.manifest import directories, read_resumes, retire
from ciuic.formats.journal import events as ev
from tests.harness.harness import UNMANAGED
from tests.standin import expected_losses
from tests.waiting import freeze, wait_for
from tests.webhook_server import Answer


def test_killed_and_frozen_ranks_are_recovered_in_place(harness) -> None:
    run, first = harness.standin_at(12, steps=60, settings=["monitor.hang_floor_s=1.5"])
    second, last = harness.gate(27), harness.gate(50)
    supervisor = harness.supervise("--until-done")
    run.settle()
    first.kill(rank=1)
    run.wait_at(second, ranks=2)
    freeze(second.pid(0))
    second.open()
    run.wait_at(last, ranks=2)
    last.open()
    assert supervisor.wait(60) == 0
    assert run.verdicts() == [(1, 1, "crashed", "signal"), (1, 2, "hung", "hang")]
    crash, hang = run.events(ev.Judged)
    assert (crash.suspects[0], hang.suspects[0]) == (1, 0)
    assert crash.observation["attempt"] == 1
    assert len(run.events(ev.Recovered)) == 2
    kept = {item.generation: item.digest["en"] for item in run.events(ev.EvidenceKept)}
    assert "rank 0 stopped by a signal in " in kept[2]
    assert [item.attempt for item in run.events(ev.AttemptSubmitted)] == [1]
    assert run.history().state == "completed"
    assert run.losses() == expected_losses(60)
    assert len(harness.bot.texts()) >= 4
    assert run.history().alerts_failed == 0
    assert not run.history().outbox


@pytest.mark.slow  # tests/end_to_end/test_main_job.py kills in mid-save
def test_a_half_written_checkpoint_is_never_loaded_and_a_sick_robot_changes_nothing(harness) -> None:
    harness.bot.script(Answer(hang_s=20), Answer(status=500), Answer(body=b"?"), Answer(errcode=-1))
    saving = harness.gate(10, "save")
    run = harness.standin(steps=15)
    harness.supervise("--until-done")
    run.wait_at(saving, ranks=2)
    saving.kill(rank=1)
    run.wait_for_end()
    assert read_resumes(run.directory)[(1, 2)] == 5
    rows = json.loads(harness.ciuic("checkpoints", run.id, "--json", "--verify", check=False).stdout)[
        "checkpoints"
    ]
    half = [row for row in rows if (row["step"], row["generation"]) == (10, 1)]
    assert [(row["complete"], row["valid"]) for row in half] == [(False, False)]
    assert half[0]["reason_code"] == "manifest.missing"
    assert run.losses() == expected_losses(15)


@pytest.mark.slow  # tests/cluster/test_faults.py loses a node without a spare
def test_a_killed_agent_leads_to_a_new_attempt(harness) -> None:
    gate = harness.gate(12, attempt=1)
    run = harness.standin()
    supervisor = harness.supervise("--until-done")
    run.wait_at(gate, ranks=2)
    for agent in run.agents(1):
        os.kill(agent.pid, signal.SIGKILL)
    assert supervisor.wait(60) == 0
    assert [item.attempt for item in run.events(ev.AttemptSubmitted)] == [1, 2]
    assert run.history().state == "completed"
    assert run.losses() == expected_losses(40)


@pytest.mark.slow  # tests/cluster/test_faults.py restarts two nodes
def test_two_nodes_restart_together(harness) -> None:
    run, gate = harness.standin_at(7, steps=30, nodes=2, ranks=1)
    supervisor = harness.supervise("--until-done")
    run.settle()
    gate.kill(rank=1)
    assert supervisor.wait(60) == 0
    assert run.verdicts() == [(1, 1, "crashed", "signal")]
    assert run.events(ev.Judged)[0].nodes == ("1",)
    assert run.events(ev.GenerationWent)[-1].members == ("0", "1")
    assert run.losses() == expected_losses(30)


def test_no_valid_checkpoint_where_one_was_expected_is_refused(harness) -> None:
    run, gate = harness.standin_at(7)
    supervisor = harness.supervise("--until-done")
    run.settle()
    for directory in directories(run.directory):
        retire(directory)
    gate.kill()
    assert supervisor.wait(60) == 0
    assert [item.verdict for item in run.events(ev.Judged)] == ["crashed", "refused"]
    assert run.history().state == "failed"
    assert 0 not in [step for at, step in read_resumes(run.directory).items() if at > (1, 1)]
    assert any("拒绝" in text for text in harness.bot.texts())


def test_a_failure_that_comes_back_stops_the_run(harness) -> None:
    run = harness.standin("--fail-at", "7", steps=20)
    assert harness.supervise("--until-done").wait(60) == 0
    assert [item[2] for item in run.verdicts()] == ["crashed", "crashed"]
    assert run.history().state == "failed"
    wait_for(lambda: not run.alive())
    last = harness.bot.texts()[-1]
    assert "RuntimeError: …" in last
    assert "stand-in was told to fail at step 7" in run.history().reason


def test_a_run_with_the_watchdog_off_is_left_alone(harness) -> None:
    run, gate = harness.standin_at(3, settings=[UNMANAGED])
    gate.kill()
    before = run.directory.journal.read_bytes()
    assert harness.supervise("--once").wait(30) == 0
    assert run.directory.journal.read_bytes() == before
    assert not harness.bot.requests
    assert "unmanaged" in harness.log.read_text()


def test_a_torn_journal_is_repaired_and_the_run_goes_on(harness) -> None:
    run = harness.standin(steps=30)
    with run.directory.journal.open("ab") as file:
        file.write(b'{"v":1,"seq":99,"time":1.0,"epo')
    assert harness.supervise("--until-done").wait(60) == 0
    assert run.history().state == "completed"
    assert b'"seq":99,"time":1.0,"epo' not in run.directory.journal.read_bytes()


@pytest.mark.parametrize(
    ("arguments", "cause", "rank", "said"),
    [
        (("--absent-once", "1", "--gather-s", "2"), "rendezvous", 1, "rank 1 did not come"),
        (("--take-port-once",), "port", 0, "Address already in use"),
    ],
)
@pytest.mark.slow  # tests/cluster/test_meeting.py has the same faults
def test_ranks_that_do_not_meet_are_named_and_tried_again(harness, arguments, cause, rank, said) -> None:
    run = harness.standin(*arguments, steps=20, nodes=2, ranks=1)
    assert harness.supervise("--until-done").wait(60) == 0
    assert run.history().state == "completed"
    verdict = run.events(ev.Judged)[0]
    assert (verdict.cause, verdict.suspects, verdict.nodes) == (cause, (rank,), (str(rank),))
    assert said in verdict.reason
    assert len(run.events(ev.Judged)) == 1
    assert run.losses() == expected_losses(20)


def test_the_time_limit_signal_to_one_agent_during_a_restart_ends_the_whole_job(harness) -> None:
    """That node will not start again, so the others would wait for its ranks."""
    run, gate = harness.standin_at(12, nodes=2, ranks=1, steps=15)
    gate.kill(rank=0)
    run.wait(lambda: all(item.exit_code for item in run.workers().values()), "the exit of both ranks")
    os.kill(next(beat.pid for beat in run.heartbeats() if beat.node == "1"), signal.SIGUSR1)
    run.settle()
    run.settle()  # for the other agent to read of it
    harness.supervise()
    run.wait_for_end(seconds=100)
    assert run.verdicts() == [(1, 1, "crashed", "signal"), (1, 2, "saved", "time-limit")]
    assert run.losses() == expected_losses(15)
