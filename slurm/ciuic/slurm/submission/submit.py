"""Submits an attempt once; `ciuic.slurm.scheduler.find` resolves an unconfirmed submission."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.config import RunConfig, dump
from ciuic.config.executors import executor_of
from ciuic.formats.layout import RunDir
from ciuic.formats.slurm_reasons import exceeds_limit, remedy, subject_of
from ciuic.messages import Message, code_of, join
from ciuic.slurm.code.identity import record_image
from ciuic.slurm.job import read_job, submission_lock, write_job
from ciuic.slurm.location import record_location
from ciuic.slurm.search_paths import for_submission
from ciuic.slurm.submission.allocation import Allocation, obstacle, read_allocation, start_step
from ciuic.slurm.submission.clusters import cluster_problems
from ciuic.slurm.submission.environment import for_attempt
from ciuic.slurm.submission.request import attempt_tag
from ciuic.system.files import FileLock
from ciuic.system.installation import module_command

# What sbatch says when asking again cannot help. Compared in lower case.
_PERMANENT = (
    "invalid partition",
    "invalid account",
    "invalid qos",
    "invalid node name",
    "invalid job array",
    "requested node configuration is not available",
    "more processors requested than permitted",
    "access/permission denied",
    "user's group not permitted",
    "unrecognized option",
    "invalid --",
    "invalid feature",
    "invalid generic resource",
    "invalid wckey",
    "reservation is invalid",
    "time limit is invalid",
    "invalid trackable resource",
    "memory specification can not be satisfied",
    "invalid license",
    "invalid preferred feature",
    "invalid gres specification",
    "invalid time-min specification",
    "duplicate generic resource",
    "gres option unsupported",
    "count specification invalid",
    "no partition specified",
    "nodes not in this partition",
    "access denied to requested reservation",
    "time limit specification required",
    "memory required by task is not available",
    "multiple partition job request not supported",
    "are mutually exclusive",
    "is ambiguous",
    "requires an argument",
    'could not detect "srun"',
)
# What it says when the job may have got in all the same.
_DOUBTFUL = (
    "timed out",
    "timeout",
    "could not make sense of sbatch output",
    "communication",
    "zero bytes were transmitted",
)
_NO_CLUSTER = {
    "DNS SRV lookup failed": "submit.conf_absent",
    "Unable to process configuration file": "submit.conf_unusable",
}


@dataclass(frozen=True, kw_only=True)
class Submitted:
    job_id: str


@dataclass(frozen=True, kw_only=True)
class SubmitFailed:
    """`permanent`: trying again cannot help. `doubtful`: the job may have got in; `find_attempt` tells."""

    reason: str
    permanent: bool = False
    doubtful: bool = False


def submit_attempt(  # noqa: PLR0911 - one for each way to fail
    run: RunDir,
    config: RunConfig,
    attempt: int,
    exclude: Sequence[str] = (),
    timeout_s: float | None = None,
    stdin: int = subprocess.DEVNULL,
) -> Submitted | SubmitFailed:
    """Hand in this attempt. The caller has journalled the intent and holds the run's lock.

    Call `ciuic.slurm.scheduler.find.find_attempt` first when an earlier call for the same attempt may have got through.
    `stdin`: for a local job's agents.
    """
    place = run.attempt(attempt)
    tag = attempt_tag(run.run_id, attempt)
    executor = config.job.executor
    timeout_s = config.supervisor.submit_timeout_s if timeout_s is None else timeout_s
    environment = _environment_or_refusal(run, config)
    if isinstance(environment, SubmitFailed):
        return environment
    allocation = _allocation_or_refusal(config, exclude)
    if isinstance(allocation, SubmitFailed):
        return allocation
    record = partial(
        write_job,
        run,
        attempt,
        tag=tag,
        executor=executor,
        allocation=allocation.job_id if allocation else "",
    )
    lock = FileLock(submission_lock(run, attempt))
    try:
        place.submission.mkdir(parents=True, exist_ok=True)
        if not lock.acquire(f"submission by pid {os.getpid()}\n"):
            return SubmitFailed(reason=Message("submit.in_progress"), doubtful=True)
        if executor_of(config.job).scheduler and (known := read_job(run, attempt)) and known.job_id:
            return Submitted(job_id=known.job_id)  # by a command that has the withheld variables
        record_location(run)
        record_image(run, attempt, config.job)
        if executor_of(config.job).nodes_join:  # each starts its agent when it sees the record
            record(job_id=(name := f"{run.run_id}-{attempt}"))
            return Submitted(job_id=name)
        record(job_id="")
        if allocation is not None:
            answer = start_step(run, config, attempt, exclude, allocation=allocation, environment=environment)
        else:
            answer = _run_submitter(
                run,
                attempt,
                exclude,
                lock,
                environment,
                stdin=stdin,
                patience=(timeout_s, executor_of(config.job).scheduler),
            )
    except subprocess.TimeoutExpired:
        return SubmitFailed(reason=Message("submit.timeout", seconds=timeout_s), doubtful=True)
    except OSError as error:
        return SubmitFailed(reason=Message("submit.not_started", why=error))
    finally:
        lock.release()
    if "job_id" not in answer:
        return classify(str(answer.get("error", Message("submit.no_reason"))))
    job_id = str(answer["job_id"])
    record(job_id=job_id)
    return Submitted(job_id=job_id)


def _allocation_or_refusal(config: RunConfig, exclude: Sequence[str]) -> Allocation | SubmitFailed | None:
    job = config.job
    if not job.allocation or not executor_of(job).scheduler:
        return None
    try:
        allocation = read_allocation(job.allocation)
    except OSError as error:
        return SubmitFailed(reason=Message("submit.not_started", why=error))
    why = obstacle(allocation, job, exclude)
    return SubmitFailed(reason=why, permanent=True) if why else allocation


def _environment_or_refusal(run: RunDir, config: RunConfig) -> dict[str, str] | SubmitFailed:
    if problems := cluster_problems(config.job):  # `resume --set` may have named one
        other = code_of(problems[0].what) == "sbatch.other_cluster"
        return SubmitFailed(reason=str(problems[0]), permanent=other)
    try:
        return submitter_environment(for_submission(run, for_attempt(run, config.job, os.environ)))
    except (OSError, ValueError) as error:
        return SubmitFailed(
            reason=Message("submit.not_started", why=error), permanent=isinstance(error, ValueError)
        )


def classify(error: str) -> SubmitFailed:
    """What an error of sbatch or submitit means for another try."""
    text = (error.args.get("why", "") if isinstance(error, Message) else error).lower()
    permanent = any(sign in text for sign in _PERMANENT)
    doubtful = not permanent and any(sign in text for sign in _DOUBTFUL)
    # sbatch and submitit say it in several lines; a reason is a part of a sentence.
    reason = error if code_of(error) else " ".join(error.split())
    if not permanent and exceeds_limit(text):
        return SubmitFailed(reason=join([reason, remedy(subject_of(text))]), permanent=True)
    return SubmitFailed(reason=reason, permanent=permanent, doubtful=doubtful)


def unconfigured(error: str) -> str:
    """The message for a client that knows no cluster, else "". A controller that is down causes other errors."""
    said = next((sign for sign in _NO_CLUSTER if sign in error), "")
    return said and Message("submit.unconfigured", why=Message(_NO_CLUSTER[said]))


def render_dry_run(run: RunDir, config: RunConfig) -> str:
    """The sbatch script of the first attempt."""
    command = module_command("ciuic.slurm.submission.submitter", "render", str(run.path), "1")
    done = subprocess.run(
        command,
        input=dump(config),
        env=submitter_environment(),
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return str(json.loads(done.stdout)["script"])


def local_dry_run(run: RunDir, config: RunConfig) -> list[str]:
    """In lines, what the first attempt of a run with `executor = "local"` starts: processes of this machine, no script."""
    job = config.job
    command = shlex.join(job.command or module_command("ciuic.trainer"))
    if executor_of(job).nodes_join:
        return [Message("platform.dry_run", nodes=job.nodes, command=command)]
    agents = job.nodes + job.spare_nodes
    starts = {"rank": job.world_size, "node": job.nodes, "once": 1}[job.launch_mode]
    return [
        Message("submit.local_header"),
        Message(
            "submit.local_agents", count=agents, command=f"{sys.executable} -P -m ciuic.agent {run.path} 1"
        ),
        Message("submit.local_workers", count=starts, command=command),
        Message("submit.local_time_limit", minutes=job.time_limit_min),
    ]


def submitter_environment(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """What the submitter, and through it a local job, inherits. Nothing of a job that we may be inside of."""
    inside = ("SLURM_", "SBATCH_", "SUBMITIT_", "SQUEUE_", "CIUIC_")
    foreign = {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "INVOCATION_ID", "LISTEN_FDS", "LISTEN_PID"}
    kept = {
        name: value
        for name, value in environment.items()
        if (not name.startswith(inside) or name in {"SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT"})
        and name not in foreign
    }
    # `python -m submitit…`, started by submitit itself, must not look into the working directory either.
    return kept | {"PYTHONSAFEPATH": "1", "SUBMITIT_PREEMPT_SIGNAL": "USR1"}


def _run_submitter(
    run: RunDir,
    attempt: int,
    exclude: Sequence[str],
    lock: FileLock,
    environment: Mapping[str, str],
    *,
    stdin: int,
    patience: tuple[float, bool],
) -> dict[str, Any]:
    """Start the submitter in a session of its own; its output goes to files, because a local job inherits them.

    `patience`: how long it may take (s), and whether what it has started dies with it then.
    """
    timeout_s, whole = patience
    folder = run.attempt(attempt).submission
    command = module_command(
        "ciuic.slurm.submission.submitter", "submit", str(run.path), str(attempt), *exclude
    )
    out, err = folder / "submitter.out", folder / "submitter.err"
    with out.open("wb") as stdout, err.open("wb") as stderr:
        process = subprocess.Popen(
            command,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            cwd=run.path,
            env=environment,
            start_new_session=True,
            pass_fds=(lock.fileno(),),
        )
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            # An sbatch that is left alone could hand the job in minutes later. A local job must live on.
            if whole:
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
            process.wait()
            raise
    return _answer(out, err, process.returncode)


def _answer(out: Path, err: Path, code: int) -> dict[str, Any]:
    with contextlib.suppress(ValueError, IndexError):
        value = json.loads(out.read_text(errors="replace").strip().splitlines()[-1])
        if isinstance(value, dict):
            return value
    last = err.read_text(errors="replace").strip().splitlines()[-1:] or [Message("submit.no_output")]
    return {"error": Message("submit.submitter_exited", code=code, why=last[0])}
