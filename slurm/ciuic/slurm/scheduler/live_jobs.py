"""The jobs of a run that may still be running, found from its attempt directories as well as its journal."""

import contextlib
import re
import time
from collections.abc import Container, Mapping
from dataclasses import dataclass, replace

from ciuic.config.executors import executor_of
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_claim
from ciuic.messages import Message
from ciuic.slurm import local_jobs
from ciuic.slurm.job import JobRecord, allocation_of, readable_job, submission_lock
from ciuic.slurm.location import attempt_numbers, submitted_as
from ciuic.slurm.sbatch.stored import job_name
from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler import steps as _steps
from ciuic.slurm.scheduler.job_states import Row
from ciuic.slurm.scheduler.platform import PlatformQueue
from ciuic.slurm.scheduler.queue import Job, LocalQueue, SlurmQueue, of_attempt
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.states import JobState
from ciuic.system.files import lock_is_held

ASK_S = 5.0
EXIT_S = 5.0
_PLATFORM = PlatformQueue()


@dataclass(frozen=True, kw_only=True)
class LiveJob:
    """`job.run` has the path that the job itself uses. `state`: Slurm's word.

    `host`: the other machine of a local job. `doubt`: why Slurm did not confirm that the job runs.
    """

    job: Job
    slurm: bool
    state: str = ""
    pids: tuple[int, ...] = ()
    host: str = ""
    doubt: str = ""
    joined: bool = False  # by nodes that a platform has started

    def end(self, *, force: bool) -> None:
        """Signal a job that was seen. In doubt its id may belong to another job by now."""
        if self.slurm and not self.doubt:
            SlurmQueue().cancel(self.job, force=force)
        elif self.pids:
            LocalQueue().cancel(self.job, force=force)
        elif self.joined:
            _PLATFORM.cancel(self.job, force=force)


def live_jobs(
    run: RunDir, *, slurm: bool, ended: Container[int] = (), journalled: Mapping[int, str] | None = None
) -> list[LiveJob]:
    """Jobs that run, wait or cannot be ruled out. For a copy, these are the original's.

    `slurm`: the executor of attempts whose record is damaged. `ended`: attempts that need no proof of their end.
    `journalled`: job ids by attempt, for attempts whose directory is lost.
    """
    known, ask = submitted_as(run), QueryDeadline(ASK_S)
    journalled = journalled or {}
    numbers, found = sorted({*attempt_numbers(run), *journalled}), []
    for number in numbers:
        record = readable_job(run, number)
        job = Job(
            run=known, attempt=number, job_id=recorded_job_id(run, number) or journalled.get(number, "")
        )
        # An attempt starts only after the one before it has ended.
        settled = number in ended or number != numbers[-1]
        if allocation_of(run, number, job.job_id):
            jobs = _in_allocation(job, ask, settled=settled)
        elif executor_of(record).scheduler if record else slurm:
            jobs = _in_slurm(run, job, squeue.jobs_or_reason(ask), settled=settled)
        elif record and executor_of(record).nodes_join:
            job = Job(run=run, attempt=number, job_id=job.job_id)
            over = settled or _PLATFORM.poll([job])[job.key].state.ended
            jobs = [] if over else [LiveJob(job=job, slurm=False, joined=True)]
        else:
            jobs = _local(run, job, record, settled=settled)
        if not jobs and lock_is_held(submission_lock(run, number)):
            jobs = [LiveJob(job=job, slurm=False)]
        found += jobs
    return found


def jobs_named(run_id: str, *, slurm: bool) -> list[str]:
    """Job ids or pids that run under this run id, whichever directory they were started from."""
    if slurm:
        tag = re.compile(rf"ciuic:{re.escape(run_id)}:a\d+\Z")
        rows = squeue.list_jobs(QueryDeadline(ASK_S)) or []
        return [row.job_id for row in rows if row.state.alive and tag.search(row.comment)]
    return [str(pid) for pid, run, _ in local_jobs.agents() if run.path.name == run_id]


def recorded_job_id(run: RunDir, attempt: int) -> str:
    """From job.json or the agents' claim; empty if neither has it."""
    if (record := readable_job(run, attempt)) and record.job_id:
        return record.job_id
    with contextlib.suppress(OSError, ValueError):
        if claim := read_claim(run, attempt):
            return claim.job_id
    return ""


def _in_slurm(run: RunDir, job: Job, rows: list[Row] | str, *, settled: bool) -> list[LiveJob]:
    if isinstance(rows, str):
        return [] if settled else [LiveJob(job=job, slurm=True, doubt=rows)]
    if settled and job.job_id:  # a copy of the run with the same name has the same tags
        rows = [row for row in rows if row.job_id == job.job_id]
    # A site may drop the tag, and a script's job name is stored in the directory as it is called now.
    by_id = [row for row in rows if row.job_id == job.job_id and row.name == job_name(run)]
    return [
        LiveJob(job=Job(run=job.run, attempt=job.attempt, job_id=row.job_id), slurm=True, state=row.reason)
        for row in dict.fromkeys([*of_attempt(job, rows), *by_id])
        # A settled attempt's job that is still completing only waits for a lost node.
        if not row.state.ended and not (settled and row.state is JobState.ENDING)
    ]


def _in_allocation(job: Job, ask: QueryDeadline, *, settled: bool) -> list[LiveJob]:
    steps = _steps.steps_of(job.run, job.attempt, ask)
    if steps is None and not settled:
        return [LiveJob(job=job, slurm=True, doubt=Message("scheduler.no_response", tool="squeue"))]
    return [
        LiveJob(job=replace(job, job_id=step.step_id), slurm=True, state="RUNNING")
        for step in (steps or [])[:1]
    ]


def _local(run: RunDir, job: Job, record: JobRecord | None, *, settled: bool) -> list[LiveJob]:
    if record is not None and record.elsewhere:
        possible = not settled or _locked(run, job.attempt)
        return [LiveJob(job=job, slurm=False, host=record.host)] if possible else []
    for place in dict.fromkeys([job.run, run]):
        if found := local_jobs.find(place, job.attempt):
            agents = [item for item in found if item.role is local_jobs.Role.AGENT] or found
            seen = Job(run=place, attempt=job.attempt, job_id=job.job_id)
            return [LiveJob(job=seen, slurm=False, pids=tuple(item.pid for item in agents))]
    hidden = _stays_locked(run, job.attempt)
    return [LiveJob(job=job, slurm=False, host=record.host if record else "?")] if hidden else []


def _locked(run: RunDir, attempt: int) -> bool:
    return any(map(lock_is_held, run.attempt(attempt).alive.glob("*")))


def _stays_locked(run: RunDir, attempt: int) -> bool:
    """An exiting agent loses its command line in /proc before its lock. One in another container keeps the lock."""
    deadline = time.monotonic() + EXIT_S
    while _locked(run, attempt):
        if time.monotonic() >= deadline:
            return True
        time.sleep(0.05)
    return False
