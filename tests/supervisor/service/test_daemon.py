"""The daemon itself: killed at any moment, refused beside another, clean at its end."""

import os
import random
import signal
import socket
import subprocess
import sys
import time

import pytest

from ciuic.config import dump, read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal
from ciuic.slurm.submission.request import attempt_tag
from ciuic.slurm.submission.submit import Submitted, submit_attempt
from ciuic.system.files import create_json
from tests.harness.harness import UNMANAGED
from tests.matrix import cases
from tests.standin import expected_losses
from tests.supervisor.runs import bare_run
from tests.waiting import wait_for


def test_killed_at_random_moments_it_still_saves_the_run(harness) -> None:
    run, first = harness.standin_at(8, steps=60)
    second, dice = harness.gate(31), random.Random(7)
    first.kill(rank=1)
    for start in range(1, 41):
        process = harness.supervise("--until-done")
        # The dice count from its first word: on a busy machine starting alone takes seconds.
        wait_for(lambda start=start: harness.log.read_text().count("supervises") >= start)
        try:
            assert process.wait(0.05 + dice.random() * 1.2) == 0
            break
        except subprocess.TimeoutExpired:  # still at work: now is the moment
            process.kill()
            process.wait()
        if run.history().state == "completed":  # a message that was cut off waits a minute for its next try
            break
        assert len(run.alive()) <= 1
        if second.closed and 0 in second.held():
            second.kill()
    else:
        pytest.fail("the run was not finished")
    assert run.history().state == "completed"
    assert run.losses() == expected_losses(60)
    assert [item.attempt for item in run.events(ev.AttemptIntended)] == [1]


def test_a_second_one_names_the_first_and_ends_with_1(harness) -> None:
    first = harness.supervise()
    wait_for(lambda: harness.log.exists() and "supervises" in harness.log.read_text())
    second = harness.ciuic("supervise", check=False)
    assert second.returncode == 1
    assert f"pid {first.pid} on " in second.stderr
    first.send_signal(signal.SIGTERM)
    assert first.wait(10) == 0


def test_its_end_leaves_the_job_alone(harness) -> None:
    run, gate = harness.standin_at(5)
    process, later = harness.supervise(), harness.gate(15)
    run.settle()
    process.send_signal(signal.SIGTERM)
    assert process.wait(10) == 0
    gate.open()
    run.wait_at(later, ranks=2)
    assert "the jobs keep running" in harness.log.read_text()


def test_once_does_what_is_due_and_ends(harness) -> None:
    run, gate = harness.standin_at(6)
    gate.kill()
    wait_for(lambda: all(worker.exit_code is not None for worker in run.workers().values()))
    assert harness.supervise("--once").wait(30) == 0
    assert [item.verdict for item in run.events(ev.Judged)] == ["crashed"]
    assert run.events(ev.GenerationIntended)


def test_a_broken_run_does_not_stop_the_others(harness) -> None:
    run = harness.standin(steps=20)
    other = harness.root.run("broken-1")
    other.path.mkdir()
    other.config.write_text("not toml [")
    other.journal.write_text(run.directory.journal.read_text())
    process = harness.supervise()
    wait_for(lambda: run.history().state == "completed")
    wait_for(lambda: "broken-1: reconciliation failed" in harness.log.read_text())
    assert process.poll() is None


def test_systemd_is_told_that_it_is_ready_awake_and_ending(harness, tmp_path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.settimeout(10)
        listening.bind(str(tmp_path / "notify"))
        process = harness.supervise(NOTIFY_SOCKET=str(tmp_path / "notify"))
        first = listening.recv(4096).decode().splitlines()
        assert {"READY=1", "WATCHDOG=1", "STATUS=0 of 0 runs managed"} == set(first)
        process.send_signal(signal.SIGTERM)
        while listening.recv(4096) != b"STOPPING=1":
            pass
        assert process.wait(10) == 0


@pytest.mark.slow  # tests/cluster/test_submission.py does this on Slurm
@pytest.mark.parametrize("handed_in", [True, False])
def test_a_submission_in_doubt_keeps_its_number(harness, handed_in: bool) -> None:
    """Killed between the intent and its outcome: the job is adopted if it exists, else submitted, never twice."""
    gate = harness.gate(1)
    run = harness.standin(steps=10, start=False)
    journal = Journal(run.directory.journal, clock=time.time, epoch=0)
    journal.replay()
    journal.append(ev.AttemptIntended(attempt=1, tag=attempt_tag(run.id, 1), reason="submitted"))
    journal.close()
    if handed_in:
        assert isinstance(submit_attempt(run.directory, read_resolved(run.directory.config), 1), Submitted)
        gate.wait()
    gate.open()
    assert harness.supervise("--until-done").wait(60) == 0
    found = run.events(ev.AttemptSubmitted)
    assert [(item.attempt, item.adopted) for item in found] == [(1, handed_in)]
    assert [item.attempt for item in run.events(ev.AttemptIntended)] == [1]
    assert run.history().state == "completed"


def test_one_that_comes_while_slurm_is_silent_says_so_and_does_nothing(harness) -> None:
    """It has never seen the job: nothing is certain but that, and people must learn of it (rule 3)."""
    run = harness.standin(steps=10, start=False)
    local = read_resolved(run.directory.config)
    config = local.model_copy(
        update={
            "job": local.job.model_copy(update={"executor": "slurm"}),
            "monitor": local.monitor.model_copy(update={"unknown_alert_s": 10.0}),
        }
    )
    run.directory.config.write_text(dump(config))
    journal = Journal(run.directory.journal, clock=time.time, epoch=0)
    journal.replay()
    journal.append(ev.AttemptIntended(attempt=1, tag=attempt_tag(run.id, 1), reason="submitted"))
    journal.append(ev.AttemptSubmitted(attempt=1, job_id="5"))
    journal.close()
    harness.supervise(SLURM_CONF="/none")
    wait_for(lambda: run.events(ev.AlertQueued), seconds=40)
    assert run.events(ev.AlertQueued)[0].key.startswith("unknown:")
    assert run.history().state == "unknown"
    assert len(run.events(ev.AttemptIntended)) == 1
    assert not run.events(ev.CancelIntended)


def test_an_overtaken_daemon_ends_and_writes_nothing(harness) -> None:
    run, gate = harness.standin_at(3)
    process, later = harness.supervise(), harness.gate(8)
    run.settle()
    create_json(harness.root.supervisor(os.getuid()).epoch(2), {})  # as a supervisor on another host would
    assert process.wait(10) == 1
    assert "was overtaken" in harness.log.read_text()
    before = run.directory.journal.read_bytes()
    gate.open()
    later.wait(ranks=2)
    assert run.directory.journal.read_bytes() == before


@pytest.mark.slow  # other tests here restore and lose the journal
def test_a_journal_that_is_replaced_is_taken_up_afresh(harness) -> None:
    """`sed -i`, an editor: what we wrote on would be seen by nobody."""
    run, gate = harness.standin_at(7)
    process = harness.supervise("--until-done")
    run.settle()
    aside = run.directory.path / "journal.new"
    aside.write_bytes(run.directory.journal.read_bytes())
    aside.rename(run.directory.journal)
    gate.open()
    assert process.wait(60) == 0
    assert "journal.jsonl was replaced by another file while in use" in harness.log.read_text()
    assert run.history().state == "completed"
    assert len(run.events(ev.SupervisorStarted)) >= 2


@pytest.mark.slow  # the next test forgets a running attempt
@pytest.mark.parametrize("ended", cases([True, False], default=[False]))
def test_an_attempt_that_the_journal_has_forgotten_keeps_its_number(harness, ended: bool) -> None:
    """A restored journal knows attempt 1 only. Attempt 2's claim and exits would pass for the new job's."""
    gates = {number: harness.gate(12, attempt=number) for number in (1, 2)}
    run = harness.standin()
    process = harness.supervise()
    for number, gate in gates.items():
        run.wait_at(gate, ranks=2)
        if number == 2:
            process.kill()
            process.wait()
        for agent in run.agents(number):
            os.kill(agent.pid, signal.SIGKILL)
    wait_for(lambda: not run.alive())
    lines = run.directory.journal.read_text().splitlines(keepends=True)
    kind = "attempt-intended" if ended else "attempt-ended"
    cut = [index for index, line in enumerate(lines) if kind in line][ended]
    run.directory.journal.write_text("".join(lines[:cut]))
    claim = run.directory.attempt(2).claim.read_bytes()
    assert harness.supervise("--until-done").wait(60) == 0
    assert [item.attempt for item in run.events(ev.AttemptIntended)] == [1, 3]
    assert run.directory.attempt(2).claim.read_bytes() == claim
    assert run.history().state == "completed"


def test_a_forgotten_attempt_that_still_runs_is_not_joined_by_another(harness) -> None:
    harness.gate(1)
    run = harness.standin(start=False)
    assert isinstance(submit_attempt(run.directory, read_resolved(run.directory.config), 1), Submitted)
    wait_for(run.alive)
    harness.supervise()
    wait_for(lambda: "the journal does not know attempt 1" in harness.log.read_text())
    assert not run.events(ev.AttemptIntended)
    assert run.alive() == [1]


@pytest.mark.parametrize("how", ["is empty", "is missing", "has no record"])
def test_a_lost_journal_is_told_and_nothing_is_done(harness, how: str) -> None:
    run = harness.standin(steps=10, start=False)
    if how == "is empty":
        run.directory.journal.write_text("")
    elif how == "is missing":
        run.directory.journal.unlink()
    else:
        run.directory.journal.write_text("not json\n")
    assert harness.supervise("--once").wait(30) == 0
    assert f"unmanaged: journal.jsonl {how}" in harness.log.read_text()
    assert run.directory.journal.exists() is (how != "is missing")
    facts = run.status()
    assert (facts["run"], facts["state"]) == (run.id, "unknown")
    assert f"journal.jsonl {how}" in facts["reason"]
    assert len(facts["journal_problems"]) == (how == "has no record")
    story = harness.ciuic("explain", run.id, "--lang", "en")
    assert "Submit" not in story.stdout
    assert f"journal.jsonl {how}" in story.stdout
    assert not [*run.directory.attempts.iterdir()]


def test_settings_of_another_version_do_not_take_a_run_out_of_care(harness) -> None:
    run = harness.standin(steps=10, settings=[UNMANAGED], start=False)
    text = run.directory.config.read_text()
    run.directory.config.write_text(text.replace("[node]", "[node]\nrolls = 3", 1))
    harness.ciuic("cancel", run.id)
    assert run.status()["unknown_settings"] == ["node.rolls"]
    assert (
        "Ignored settings from another version of ciuic: node.rolls"
        in harness.ciuic("status", run.id, "--lang", "en").stdout
    )
    run.directory.config.write_text(text.replace("steps = 10", 'steps = "many"', 1))
    refused = harness.ciuic("checkpoints", run.id, check=False)
    assert (refused.returncode, "Traceback" in refused.stderr) == (78, False)
    assert "run.steps" in refused.stderr


def test_a_damaged_line_is_among_the_facts(harness) -> None:
    run = harness.standin(steps=10, start=False)
    with run.directory.journal.open("a") as file:
        file.write("not json\n")
    facts = run.status()
    assert (facts["run"], facts["state"]) == (run.id, "pending")
    assert "at byte" in facts["journal_problems"][0]


def test_the_settings_of_a_run_that_has_just_ended_are_parsed_once(root) -> None:
    journal = Journal(bare_run(root).journal, clock=time.time, epoch=0)
    journal.replay()
    journal.append(ev.StateChanged(state="completed", reason="test"))
    journal.close()
    program = (
        "import sys, ciuic.cli.main\n"
        "sys.addaudithook(lambda event, args: event == 'open' and print(args[0], file=sys.stderr))\n"
        "ciuic.cli.main.main()"
    )
    command = [sys.executable, "-P", "-c", program, "supervise", "--until-done", "--root", root.path]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stderr.count("/run.toml\n") == 1
