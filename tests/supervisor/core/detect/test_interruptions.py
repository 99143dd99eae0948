"""Suspended and preempted jobs, and jobs whose agents never came."""

import json
from dataclasses import replace

import pytest

from ciuic.formats.journal.events import CancelIntended
from ciuic.messages import with_codes
from ciuic.slurm.scheduler.queue import JobSeen
from ciuic.slurm.scheduler.squeue import parse_scontrol, parse_squeue
from ciuic.states import AgentPhase, Cause, JobState, VerdictKind
from ciuic.supervisor.adapters.queues import reading_of
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.detect.slurm_output import explain_job, last_output, slurms_own
from ciuic.supervisor.core.messages.failures import title
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.slurm_polling import waits_for_queue
from tests.supervisor.core.make import NOW, exit_of, history, node, seen, worker
from tests.supervisor.core.world import small_config

ON_SLURM = small_config(job={"executor": "slurm"})
SCRIPT = ON_SLURM.model_copy(
    update={"job": ON_SLURM.job.model_copy(update={"command": ["bash", "job.sh"], "launch": "once"})}
)


def job(word: str, age_s: float = 0.0) -> QueueReading:
    (row,) = parse_squeue(f"77|{word}|None|n[0-1]|r|tag")
    return QueueReading(state=row.state, reason=row.reason, job_id="77", age_s=age_s)


def case(observation, config=ON_SLURM) -> DecisionInput:
    verdict = judge(observation, history(), config, NOW)
    return DecisionInput(history=history(), observation=observation, verdict=verdict, config=config, now=NOW)


def actions(found: DecisionInput) -> set[type]:
    return {type(item) for item in decide(found.history, found.observation, found.verdict, found.config, NOW)}


@pytest.mark.parametrize("word", ["SUSPENDED", "STOPPED"])
@pytest.mark.parametrize("first_silent_s", [0.4, 100.0], ids=["batch agent runs", "all stopped"])
def test_a_suspended_job_is_waited_for(word, first_silent_s) -> None:
    stopped = worker(0, os_state="T", idle_s=100.0)
    found = case(seen(node(0, stopped, silent_s=first_silent_s), node(1, silent_s=100.0), job=job(word)))
    assert found.verdict.kind is VerdictKind.SUSPENDED
    assert actions(found) == {do.Wait}
    assert not waits_for_queue(found)


def test_only_a_long_suspension_is_reported() -> None:
    found = case(seen(node(0, silent_s=900.0), node(1, silent_s=900.0), job=job("SUSPENDED")))
    assert actions(found) == {do.Tell, do.Wait}


def test_a_long_stop_is_reported_although_the_batch_agent_runs() -> None:
    stopped = (node(index, worker(index, os_state="T", idle_s=900.0, stopped_s=900.0)) for index in (0, 1))
    assert actions(case(seen(*stopped, job=job("STOPPED")))) == {do.Tell, do.Wait}


def test_slurm_is_asked_soon_when_a_suspended_job_moves_again() -> None:
    assert waits_for_queue(case(seen(job=job("SUSPENDED", age_s=5.0))))


def test_silent_steps_of_a_script_are_a_lost_node_only_after_slurm_was_asked() -> None:
    limit_s = SCRIPT.monitor.node_silent_s

    def silent(seconds: float, age_s: float) -> DecisionInput:
        return case(seen(node(0), node(1, silent_s=seconds), job=job("RUNNING", age_s)), SCRIPT)

    assert waits_for_queue(silent(4.0, 9.0))
    assert not silent(limit_s + 1, limit_s + 3).verdict.failed
    assert silent(limit_s + 1, 2.0).verdict.kind is VerdictKind.NODE_LOST
    assert silent(limit_s + 11, limit_s + 13).verdict.kind is VerdictKind.NODE_LOST, "Slurm does not answer"


def left(signal: str, word: str, code: int = 75, since_s: float = 1.0):
    beat = {"signal": signal, "phase": AgentPhase.LEAVING, "done_code": 75 if code == 75 else 143}
    nodes = [node(rank, worker(rank, exit_code=code), silent_s=since_s, **beat) for rank in (0, 1)]
    return seen(*nodes, job=job(word), exits=(exit_of(0, code), exit_of(1, code)), exits_seen_s=since_s)


@pytest.mark.parametrize(
    ("signal", "word", "since_s", "cause"),
    [
        ("TERM", "PREEMPTED", 1.0, Cause.PREEMPTED),
        ("TERM", "COMPLETED", 1.0, Cause.PREEMPTED),
        ("TERM", "RUNNING", 1.0, Cause.NONE),
        ("TERM", "RUNNING", 30.0, Cause.PREEMPTED),
        ("TERM", "CANCELLED", 1.0, Cause.NONE),
        ("USR1", "PREEMPTED", 1.0, Cause.PREEMPTED),
        ("USR1", "COMPLETING", 30.0, Cause.NONE),
        ("USR1", "COMPLETED", 1.0, Cause.TIME_LIMIT),
        ("", "RUNNING", 1.0, Cause.TIME_LIMIT),
        ("", "COMPLETED", 1.0, Cause.TIME_LIMIT),
    ],
)
def test_a_save_gets_the_cause_that_slurm_gives(signal, word, since_s, cause) -> None:
    found = case(left(signal, word, since_s=since_s))
    assert (found.verdict.kind, found.verdict.cause) == (VerdictKind.SAVED, cause)
    if cause is Cause.PREEMPTED:
        assert "time limit" not in title(judgement(found.observation, found.verdict)) + found.verdict.reason


@pytest.mark.parametrize(
    ("signal", "word", "second", "cause"),
    [
        ("", "COMPLETED", True, Cause.EARLY_EXIT),
        ("", "COMPLETED", False, Cause.TIME_LIMIT),
        ("USR1", "COMPLETED", True, Cause.TIME_LIMIT),
        ("", "TIMEOUT", True, Cause.TIME_LIMIT),
        ("", "PREEMPTED", True, Cause.PREEMPTED),
    ],
)
def test_an_exit_with_75_is_the_programs_own_only_if_no_node_had_a_signal(
    signal, word, second, cause
) -> None:
    exits = (replace(exit_of(0, 75), unrequested=True), replace(exit_of(1, 75), unrequested=second))
    assert case(replace(left(signal, word), exits=exits)).verdict.cause is cause


def test_a_cancel_during_the_save_ends_the_run() -> None:
    found = case(left("TERM", "CANCELLED"))
    states = decide(found.history, found.observation, found.verdict, found.config, NOW)
    assert [item.state for item in states if isinstance(item, do.SetState)] == ["cancelled"]


def test_an_error_that_follows_the_grace_signal_is_no_failure_of_the_program() -> None:
    running = case(left("TERM", "RUNNING", code=1))
    assert not running.verdict.failed
    assert waits_for_queue(running)
    assert case(left("TERM", "PREEMPTED", code=1)).verdict.cause is Cause.PREEMPTED
    assert case(left("", "PREEMPTED", code=1)).verdict.kind is VerdictKind.CRASHED


@pytest.mark.parametrize(
    "prefix", ["slurmstepd: ", "slurmstepd-n1: ", "[2026-01-01T10:00:00.123] ", " 3: slurmstepd: "]
)
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (
            "Detected 1 oom_kill event in StepId=7.0. Some of the step tasks have been OOM Killed.",
            Cause.HOST_OOM,
        ),
        ("*** JOB 7 ON n1 CANCELLED AT 2026-01-01T10:00:00 DUE TO PREEMPTION ***", Cause.PREEMPTED),
        ("*** STEP 7.0 ON n1 CANCELLED AT 2026-01-01T10:00:00 DUE TO TIME LIMIT ***", Cause.TIME_LIMIT),
        ("*** JOB 7 ON n1 CANCELLED AT 2026-01-01T10:00:00 DUE to SIGNAL Terminated ***", Cause.CANCELLED),
        ("execve(): apptainer: No such file or directory", Cause.LAUNCH),
    ],
)
def test_the_step_daemon_is_understood_in_every_format(prefix, text, cause) -> None:
    assert (
        explain_job(slurms_own(["[2026-01-01T10:00:00.123] step 4", f"{prefix}error: {text}"])).cause is cause
    )


@pytest.mark.parametrize(
    "line",
    ["FATAL:   could not open image /x.sif: no such file", "/opt/python: error while loading: libx.so"],
)
def test_a_job_without_agents_is_explained_by_its_output(line) -> None:
    output = ["INFO:    starting", line, "", "srun: error: n1: task 0: Exited with exit code 255"]
    observation = seen(
        job=job("FAILED"), members=(), job_lines=slurms_own(output), job_output=last_output(output)
    )
    verdict = case(replace(observation, nodes=())).verdict
    assert verdict.cause is Cause.LAUNCH
    assert line.split(":")[1].strip() in verdict.reason
    assert verdict.lines[-1].split() == line.split()


def test_a_job_that_ends_with_0_after_a_save_is_not_complete() -> None:
    found = case(left("", "COMPLETED"))
    assert found.observation.job.state is JobState.ENDED_OK
    assert found.verdict.failed


@pytest.mark.parametrize(
    ("code", "expected"), [("0:53", "timeline.output_not_opened"), ("0:9", "detect.ended_before_agents")]
)
def test_an_output_file_that_cannot_be_opened_is_named_as_the_cause(code, expected) -> None:
    row = parse_scontrol(f"JobId=77 JobState=FAILED Reason=JobLaunchFailure ExitCode={code}")
    look = reading_of(JobSeen(state=row.state, reason=row.reason, exit=row.exit), 0.0)
    verdict = case(replace(seen(job=look, members=()), nodes=())).verdict
    assert verdict.cause is Cause.LAUNCH
    assert expected in json.dumps(with_codes({"reason": verdict.reason}))


def test_the_exit_code_of_a_job_that_was_told_to_end_is_not_reported() -> None:
    cancelled = history(CancelIntended(attempt=1, reason="cancelled by alice"))
    reason = judge(seen(job=job("FAILED")), cancelled, ON_SLURM, NOW).reason
    assert "as requested" in reason
    assert "non-zero" not in reason
