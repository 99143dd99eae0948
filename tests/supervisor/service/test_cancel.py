"""`cancel` succeeds only when the job is gone, and a job that the journal has lost is adopted."""

import errno
import itertools
import json
import math
import os
import signal
import socket
import time

import pytest

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal, JournalReplacedError
from ciuic.formats.protocol.requests import RequestKind, read_requests
from ciuic.slurm.job import write_job
from ciuic.slurm.scheduler import live_jobs
from ciuic.slurm.scheduler.queue import JobSeen
from ciuic.slurm.submission.create import beginning
from ciuic.states import JobState, RunState
from ciuic.supervisor.adapters.adoption import LostJob
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.queues import Queues
from ciuic.supervisor.service.cancel import cancel
from ciuic.system.files import FileLock, lock_is_held
from tests.matrix import cases
from tests.supervisor.runs import bare_run, config_of, history
from tests.waiting import wait_for

STORY = [
    ev.AttemptIntended(attempt=1, tag="", reason=""),
    ev.AttemptSubmitted(attempt=1, job_id="11"),
    ev.RequestTaken(id="a", request="pause", by=""),
    ev.StateChanged(state="paused", reason=""),
    ev.AttemptEnded(attempt=1, job_state="ended-ok", reason=""),
    ev.RequestDone(id="a", outcome="", ok=True),
    ev.RequestTaken(id="b", request="resume", by=""),
    ev.StateChanged(state="pending", reason=""),
    ev.RequestDone(id="b", outcome="", ok=True),
    ev.AttemptIntended(attempt=2, tag="", reason=""),
    ev.AttemptSubmitted(attempt=2, job_id="12"),
]
CANCELLED = [
    ev.RequestTaken(id="c", request="cancel", by=""),
    ev.StateChanged(state="cancelled", reason=""),
    ev.AttemptEnded(attempt=2, job_state="ended-failed", reason=""),
    ev.RequestDone(id="c", outcome="", ok=True),
]


def append(run, events) -> None:
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.replay()
    for body in events:
        journal.append(body)
    journal.close()


def with_one_line_damaged(data: bytes):
    lines = data.splitlines(keepends=True)
    return [b"".join([*lines[:at], b"x" * 20 + line[20:], *lines[at + 1 :]]) for at, line in enumerate(lines)]


def truncations(data: bytes):
    ends = [at for at, byte in enumerate(data) if byte == ord("\n")]
    return [b"", *(data[: end + offset] for end in ends[:-1] for offset in (1, 30))]


def store(run, data: bytes | None) -> None:
    run.journal.unlink(missing_ok=True)
    if data is not None:
        run.journal.write_bytes(data)


def two_attempts(root):
    run = bare_run(root)
    append(run, STORY)
    for number in (1, 2):
        run.attempt(number).path.mkdir()
        write_job(run, number, tag=f"ciuic:t-1:a000{number}", executor="local", job_id=f"1{number}")
    return run


def test_a_running_job_is_adopted_after_any_damage(root, monkeypatch):
    run = two_attempts(root)
    monkeypatch.setattr(
        "ciuic.slurm.scheduler.queue.LocalQueue._poll", lambda *_: JobSeen(state=JobState.RUNNING)
    )
    whole = run.journal.read_bytes()
    for data in [None, *truncations(whole), *with_one_line_damaged(whole)]:
        store(run, data)
        lost = LostJob(run, Queues(time.monotonic))
        assert lost.obstacle(history(run)) == ""
        first = beginning(run.run_id, read_resolved(run.config))
        journal = JournalWriter(run, clock=time.time, epoch=1, guard=lambda: None, beginning=first)
        lost.adopt(journal, lambda _: None)
        journal.close()
        found = history(run)
        assert (found.run, found.state.final) == (run.run_id, False), data
        assert [attempt.number for attempt in found.attempts if not attempt.ended] == [2], data


def test_a_cancelled_run_stays_cancelled_with_any_line_damaged(root):
    run = two_attempts(root)
    append(run, CANCELLED)
    for data in with_one_line_damaged(run.journal.read_bytes()):
        store(run, data)
        assert history(run).state is RunState.CANCELLED, data


def test_a_journal_that_is_truncated_in_place_is_not_appended_to(root):
    run = bare_run(root)
    journal = Journal(run.journal, clock=time.time, epoch=0)
    journal.replay()
    os.truncate(run.journal, 10)
    with pytest.raises(JournalReplacedError):
        journal.append(STORY[0])
    journal.close()


def damage(run, how: str) -> None:
    data = run.journal.read_bytes()
    choices = {"missing": None, "empty": b"", "cut": data[: data.index(b"\n") + 9]}
    store(run, choices[how] if how in choices else with_one_line_damaged(data)[int(how)])


@pytest.mark.parametrize(
    ("how", "supervised"),
    cases(
        [
            (how, supervised)
            for how in ("0", "1", "2", "missing", "empty", "cut")
            for supervised in (False, True)
        ],
        default=[("missing", False)],
    ),
)
def test_cancel_ends_a_job_that_the_journal_has_lost(harness, how, supervised):
    run, _ = harness.standin_at(1, ranks=1)
    damage(run.directory, how)
    if supervised:
        harness.supervise()
        wait_for(lambda: run.events(ev.SupervisorStarted))
    done = harness.ciuic("cancel", run.id, check=False)
    assert (done.returncode, run.alive()) == (0, []), done.stdout + done.stderr
    assert len(list(run.directory.attempts.iterdir())) == 1
    if "stays open" not in done.stdout:
        assert run.history().state is RunState.CANCELLED


@pytest.mark.parametrize("how", cases(["1", "missing", "cut"], default=["1"]))
def test_the_supervisor_restarts_the_workers_of_an_adopted_job(harness, how):
    run, gate = harness.standin_at(1, ranks=1)
    restarted = harness.gate(1, generation=2)
    damage(run.directory, how)
    harness.supervise()
    run.wait_for_state("running")
    gate.kill()
    run.wait_at(restarted)
    assert len(list(run.directory.attempts.iterdir())) == 1


@pytest.mark.slow
def test_cancel_does_not_depend_on_a_supervisor_that_is_stuck(harness):
    run, _ = harness.standin_at(1, ranks=1)
    supervisor = harness.supervise()
    run.wait_for_state("running")
    supervisor.send_signal(signal.SIGSTOP)
    assert (harness.ciuic("cancel", run.id).returncode, run.alive()) == (0, [])
    supervisor.send_signal(signal.SIGCONT)
    run.wait_for_end("cancelled")
    assert len(run.history().attempts) == 1


def test_a_request_without_room_still_cancels(harness, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    harness.gate(1)
    run = harness.standin(ranks=1)
    monkeypatch.setattr("ciuic.supervisor.service.client.write_request", full)
    assert (cancel(harness.root, run.directory, wait_s=60, say=print).ok, run.alive()) == (True, [])
    assert [request.kind for request in read_requests(run.directory)] == [RequestKind.CANCEL]


@pytest.mark.slow
@pytest.mark.parametrize("supervised", [False, True])
def test_cancel_on_a_full_disk(small, supervised):
    run, _ = small.standin_at(1, ranks=1)
    if supervised:
        small.supervise()
        run.wait_for_state("running")
    with pytest.raises(OSError, match="No space"):
        (small.root.path / ".filler").write_bytes(bytes(8 << 20))
    assert (small.ciuic("cancel", run.id).returncode, run.alive()) == (0, [])
    (small.root.path / ".filler").unlink()
    if supervised:
        run.wait_for_end("cancelled")
        assert "storage-down" not in run.directory.journal.read_text(), "a cancel is no crash"
    else:  # the cancellation is recorded first
        small.ciuic("resume", run.id)
    assert len(run.history().attempts) == (1 if supervised else 2)


def test_a_job_on_another_host_needs_the_users_word(root):
    run = two_attempts(root)
    record = run.attempt(2).job
    record.write_text(json.dumps({**json.loads(record.read_text()), "host": "elsewhere"}))
    refused = cancel(root, run, wait_s=0.6, say=print)
    assert not refused.ok
    assert "run `ciuic cancel` on elsewhere" in refused.text
    assert cancel(root, run, wait_s=0.6, say=print, job_ended=True).ok


@pytest.mark.parametrize("checks", [1, 3, math.inf], ids=["exited", "still exiting", "in a container"])
def test_an_agent_that_holds_its_lock_but_is_not_in_proc(root, monkeypatch, checks):
    run = bare_run(root)
    run.attempt(1).alive.mkdir(parents=True)
    write_job(run, 1, tag="ciuic:t-1:a0001", executor="local", job_id="7")
    lock, count = FileLock(run.attempt(1).alive_of("0")), itertools.count(1)
    assert lock.acquire()

    def release_after_checks(path):
        held = lock_is_held(path)
        if path == lock.path and next(count) >= checks:
            lock.release()
        return held

    monkeypatch.setattr(live_jobs, "lock_is_held", release_after_checks)
    if checks == math.inf:
        monkeypatch.setattr(live_jobs, "EXIT_S", 0.1)
    hosts = [job.host for job in live_jobs.live_jobs(run, slurm=False)]
    lock.release()
    assert hosts == ([socket.gethostname()] if checks == math.inf else [])


@pytest.mark.parametrize(
    ("squeue", "said"),
    [
        ("echo '7|RUNNING|None|n1|t-1|ciuic:t-1:a0001'", "Slurm job 7 is RUNNING; end it with `scancel 7`"),
        ("echo 'Unable to contact slurm controller' >&2; exit 1", "Slurm job 7 may still run"),
    ],
)
def test_cancel_fails_while_slurm_keeps_the_job_or_is_silent(root, tmp_path, monkeypatch, squeue, said):
    run = bare_run(root, config=config_of(job={"executor": "slurm"}))
    run.attempt(1).path.mkdir()
    write_job(run, 1, tag="ciuic:t-1:a0001", executor="slurm", job_id="7")
    append(run, CANCELLED[1:2])
    for name, text in {"squeue": squeue, "scancel": "echo 'Access/permission denied' >&2; exit 1"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    outcome = cancel(root, run, wait_s=0.3, say=print)
    assert not outcome.ok
    assert said in outcome.text
