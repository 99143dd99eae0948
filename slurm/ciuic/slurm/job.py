"""job.json: the record of an attempt's submission, written before and after it and used to find the job."""

import contextlib
import socket
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from ciuic.config.executors import executor_of
from ciuic.formats.decoding import read_record
from ciuic.formats.layout import RunDir
from ciuic.system import files
from ciuic.system.machine import boot_id, is_here, pid_namespace

VERSION = 1


@dataclass(frozen=True, kw_only=True)
class JobRecord:
    """`job_id` "" stands there from the moment before the submission until its answer."""

    tag: str
    executor: str
    job_id: str
    host: str
    boot: str
    ended: bool = field(default=False, compare=False)  # by the user's word, or by its silence
    allocation: str = ""  # the user's own job, of which the attempt is a step
    namespace: int = field(default=0, compare=False)  # of the submitter's pids

    @property
    def this_boot(self) -> bool:
        """Whether it was handed in on this machine since its last boot, so that /proc tells the truth about it."""
        return self.host == socket.gethostname() and self.boot == boot_id()

    @property
    def rebooted(self) -> bool:
        """Whether the machine has booted since: a local job is certainly over."""
        return self.host == socket.gethostname() and self.boot != boot_id()

    @property
    def elsewhere(self) -> bool:
        """Whether a local job may still run on another machine."""
        return self.host != socket.gethostname() and not self.ended


def submission_lock(run: RunDir, attempt: int) -> Path:
    """Held by whoever submits, and by the submitter itself: it may outlive a supervisor that is killed meanwhile."""
    return run.attempt(attempt).submission / "lock"


def write_job(
    run: RunDir, attempt: int, *, tag: str, executor: str, job_id: str, allocation: str = ""
) -> None:
    host = socket.gethostname()
    record = JobRecord(
        tag=tag,
        executor=executor,
        job_id=job_id,
        host=host,
        boot=boot_id(),
        allocation=allocation,
        namespace=pid_namespace(),
    )
    files.replace_json(run.attempt(attempt).job, {"version": VERSION, **asdict(record)})


def declare_ended(run: RunDir, attempt: int) -> None:
    """Record that a local job on another machine is over."""
    with contextlib.suppress(ValueError):
        record = read_job(run, attempt)
        if (
            record is not None
            and executor_of(record).one_machine
            and not is_here(record.host, record.boot, record.namespace)
        ):
            files.replace_json(
                run.attempt(attempt).job, {"version": VERSION, **asdict(replace(record, ended=True))}
            )


def read_job(run: RunDir, attempt: int) -> JobRecord | None:
    """The record, None when the attempt was never handed in.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    return read_record(JobRecord, run.attempt(attempt).job)


def readable_job(run: RunDir, attempt: int) -> JobRecord | None:
    """None also for a damaged record, which the supervisor reports."""
    with contextlib.suppress(OSError, ValueError):
        return read_job(run, attempt)
    return None


def allocation_of(run: RunDir, attempt: int, job_id: str) -> str:
    """The user's allocation of which this attempt is a step; empty for a job of its own."""
    if "." in job_id:
        return job_id.partition(".")[0]
    return record.allocation if (record := readable_job(run, attempt)) else ""
