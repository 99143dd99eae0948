"""Finds the job of an attempt whose submission timed out or was interrupted."""

import math
import time
from dataclasses import dataclass
from enum import StrEnum

from ciuic.config.executors import executor_of
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_claim
from ciuic.messages import Message
from ciuic.slurm import local_jobs
from ciuic.slurm.job import JobRecord, read_job, submission_lock
from ciuic.slurm.location import job_paths
from ciuic.slurm.sbatch.stored import job_name
from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler import steps as _steps
from ciuic.slurm.scheduler.job_states import Row
from ciuic.system.files import lock_is_held

_HOUR_S = 3600.0
_MARGIN_H = 2  # tries of one submission that follow each other, and clocks that differ
_LONGEST_H = 24 * 30  # slurmdbd may refuse to look back further


class Finding(StrEnum):
    """Whether a job of an attempt exists."""

    FOUND = "found"
    ABSENT = "absent"
    UNKNOWN = "unknown"


@dataclass(frozen=True, kw_only=True)
class Found:
    """Answer of `find_attempt`; `job_id` may be "" for a local attempt whose controller is gone."""

    finding: Finding
    job_id: str = ""
    reason: str = ""


def find_attempt(run: RunDir, attempt: int, ask: squeue.Ask = squeue.ask) -> Found:
    """Look for a job of this attempt, whoever submitted it. Says ABSENT only when that is certain."""
    try:
        record = read_job(run, attempt)
        if record is None:
            return Found(finding=Finding.ABSENT, reason=Message("scheduler.never_submitted"))
        return _find_recorded(run, attempt, record, ask)
    except (OSError, ValueError) as error:
        return Found(finding=Finding.UNKNOWN, reason=str(error))


def _find_recorded(run: RunDir, attempt: int, record: JobRecord, ask: squeue.Ask) -> Found:
    if lock_is_held(submission_lock(run, attempt)):  # its supervisor was killed, and the submitter lives on
        return Found(finding=Finding.UNKNOWN, reason=Message("scheduler.submitting"))
    claim = read_claim(run, attempt)
    if record.allocation and not record.job_id:
        return _find_step(run, attempt, record, ask, claimed=claim is not None)
    if claim is not None:  # it ran, or runs: even if nothing of it is left, its number is used up
        return Found(finding=Finding.FOUND, job_id=record.job_id or claim.job_id)
    if executor_of(record).one_machine:
        return _find_here(run, attempt, record)
    if record.job_id:
        return Found(finding=Finding.FOUND, job_id=record.job_id)
    return _find_in_slurm(run, attempt, record.tag, ask)


def _find_step(run: RunDir, attempt: int, record: JobRecord, ask: squeue.Ask, *, claimed: bool) -> Found:
    steps = _steps.steps_of(run, attempt, ask)
    if steps or claimed:
        job_id = steps[0].step_id if steps else _steps.unknown_id(record.allocation)
        return Found(finding=Finding.FOUND, job_id=job_id)
    if steps is None:
        return Found(finding=Finding.UNKNOWN, reason=Message("scheduler.no_response", tool="Slurm"))
    return Found(finding=Finding.ABSENT, reason=Message("allocation.step_ended", job=record.allocation))


def _find_here(run: RunDir, attempt: int, record: JobRecord) -> Found:
    paths = job_paths(run) if record.this_boot else []
    seen = [item for path in paths for item in local_jobs.find(path, attempt)]
    if seen:
        controller = [str(item.pid) for item in seen if item.role is local_jobs.Role.CONTROLLER]
        return Found(finding=Finding.FOUND, job_id=controller[0] if controller else record.job_id)
    if not record.elsewhere:
        return Found(finding=Finding.ABSENT, reason=Message("scheduler.no_local_process"))
    return Found(
        finding=Finding.UNKNOWN,
        reason=Message("scheduler.other_host", host=record.host),
    )


def _find_in_slurm(run: RunDir, attempt: int, tag: str, ask: squeue.Ask) -> Found:
    rows = squeue.list_jobs(ask)
    if rows is None:
        return Found(finding=Finding.UNKNOWN, reason=Message("scheduler.no_response", tool="Slurm"))
    ours = sorted((row for row in rows if row.tagged(tag)), key=lambda row: not row.state.alive)
    ours = ours or _ended_since(run, attempt, tag, ask)
    if ours:
        return Found(finding=Finding.FOUND, job_id=ours[0].job_id)
    return Found(finding=Finding.ABSENT, reason=Message("scheduler.no_job_with_comment", tag=tag))


def _ended_since(run: RunDir, attempt: int, tag: str, ask: squeue.Ask) -> list[Row]:
    """Jobs of the attempt that got in, ended (by a person's cancel, perhaps) and are forgotten by the controller.

    Accounting alone knows them. Where it is off or does not answer, what the controller says must be enough. Whether it
    keeps comments is a setting of the cluster; the command line names the attempt's own directory, or its tag.
    """
    place = f"{run.run_id}/{run.attempt(attempt).path.relative_to(run.path)}/"
    age_h = math.ceil((time.time() - run.attempt(attempt).job.stat().st_mtime) / _HOUR_S)
    hours = min(_LONGEST_H, max(0, age_h) + _MARGIN_H)
    return [
        row
        for row, command in squeue.ended_jobs(job_name(run), hours, ask)
        if row.tagged(tag) or place in command or tag in command
    ]
