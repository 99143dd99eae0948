"""Slurm as sites configure it: hidden partitions, a rate limit, grace times."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.command.sbatch.steps import user_steps
from ciuic.slurm.scheduler import nodes, squeue
from ciuic.slurm.scheduler.queue import SlurmQueue
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.states import JobState
from tests.codes import has
from tests.slurm.scheduler.test_queue import JOB, Clients, ok

ENDED = "JobId=12 JobName=deep-1 JobState={} Reason=None ExitCode=0:0 PreemptTime={} NodeList=n[1-3]"


def test_every_query_includes_hidden_partitions() -> None:
    clients = Clients(
        squeue=ok("12|NEW_FLAG|None|n1|deep-1|x"), scontrol=ok(ENDED.format("NEW_FLAG", "None"))
    )
    SlurmQueue(clients).poll([JOB])
    squeue.show_job("12", clients)
    nodes.list_nodes(names=["n1"], ask=clients)
    user_steps("12", clients)
    assert len(clients.asked) >= 4
    assert [command for command in clients.asked if "--all" not in command] == []


def test_the_options_that_a_verbose_squeue_prints_are_no_job() -> None:
    rows = squeue.parse_squeue("format      = %i|%T|%r|%N|%j|%k\n12|RUNNING|None|n1|deep-1|x\n")
    assert [row.job_id for row in rows] == ["12"]


def test_a_throttled_request_is_told_from_a_silent_controller(tmp_path: Path, monkeypatch) -> None:
    client = tmp_path / "squeue"
    client.write_text("#!/bin/sh\necho 'squeue: RPC rate limited 1 time(s). Sleeping.' >&2\nexec sleep 60\n")
    client.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    patience = QueryDeadline(2.0)
    seen = SlurmQueue(patience).poll([JOB])[JOB.key]
    patience(["sinfo"])
    assert seen.state is JobState.UNKNOWN
    assert has(seen.reason, "interruptions.throttled")
    assert has(patience.silent, "interruptions.throttled")


def test_requests_do_not_grow_with_the_number_of_ending_jobs_or_repeat_for_ended_ones() -> None:
    jobs = [JOB, *(replace(JOB, attempt=number, job_id=str(20 + number)) for number in range(2, 7))]
    rows = [f"{job.job_id}|COMPLETING|None|n{job.attempt}|deep-1|x" for job in jobs[1:]]
    clients = Clients(
        squeue=ok("\n".join(["12|TIMEOUT|None|n1|deep-1|x", *rows])),
        scontrol=ok(ENDED.format("TIMEOUT", "None")),
        sinfo=ok("n2|completing*|main|none\nn3|completing|main|none"),
    )
    queue = SlurmQueue(clients)
    first, second = queue.poll(jobs), queue.poll(jobs)
    assert first == second
    assert [first[job.key].dead for job in jobs[1:3]] == [("n2",), ()]
    assert [command[0] for command in clients.asked] == ["squeue", "sinfo", "scontrol", "squeue", "sinfo"]


@pytest.mark.parametrize(
    ("word", "preempted_at", "state"),
    [
        ("COMPLETED", "2026-01-01T10:00:00", JobState.ENDED_PREEMPTED),
        ("FAILED", "2026-01-01T10:00:00", JobState.ENDED_PREEMPTED),
        ("CANCELLED", "2026-01-01T10:00:00", JobState.ENDED_CANCELLED),
        ("RUNNING", "2026-01-01T10:00:00", JobState.RUNNING),
        ("COMPLETED", "None", JobState.ENDED_OK),
    ],
)
def test_a_job_that_exits_in_its_grace_time_was_preempted(word, preempted_at, state) -> None:
    assert squeue.parse_scontrol(ENDED.format(word, preempted_at)).state is state


@pytest.mark.parametrize(
    ("word", "lost", "kept"),
    [("RUNNING", ["n2"], "n1,n3"), ("RUNNING", ["n9"], ""), ("COMPLETING", ["n2"], "")],
)
def test_only_a_running_job_is_shrunk_by_a_node_that_it_still_has(word, lost, kept, tmp_path: Path) -> None:
    clients = Clients(scontrol=ok(ENDED.format(word, "None")))
    nodes.release_nodes("12", lost, tmp_path, clients)
    assert [command[-1] for command in clients.asked[1:]] == [f"NodeList={kept}"] * bool(kept)
