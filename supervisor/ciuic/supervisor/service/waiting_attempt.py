"""Submits an attempt from a command that has the run's withheld variables, for a supervisor that lacks them.

The values never leave the command's process. The supervisor finds the job, as after a submission in doubt.
"""

import time

from ciuic.config import read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.requests import RequestKind, read_requests
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.messages import Message, code_of
from ciuic.slurm.job import read_job
from ciuic.slurm.scheduler.find import Finding, find_attempt
from ciuic.slurm.submission.environment import read
from ciuic.slurm.submission.submit import Submitted, submit_attempt
from ciuic.slurm.submission.withheld import lacking
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.core.policy.guards import waits_for_variables
from ciuic.supervisor.service.takeover import ran_here


def may_submit(run: RunDir, history: History) -> bool:
    """A local job belongs on its supervisor's machine, and nodes that join bring their own variables."""
    executor, holder = executor_of(read_resolved(run.config).job), current_holder(supervisor_root(run))
    if not executor.one_machine:
        return executor.scheduler
    jobs = (read_job(run, item.number) for item in reversed(history.attempts))
    return not (holder or has_own_supervisor(run)) or ran_here(holder or next(filter(None, jobs), None))


def submit_waiting(run: RunDir, history: History) -> str:
    """Returns why the newest attempt still waits, if it does."""
    attempt = history.newest
    if not (attempt and waits_for_variables(history)):
        return ""
    stopping = any(item.kind in {RequestKind.PAUSE, RequestKind.CANCEL} for item in read_requests(run))
    if stopping or find_attempt(run, attempt.number).finding is not Finding.ABSENT:
        return ""
    config = read_resolved(run.config)
    if lacking(run, config.job) or not may_submit(run, history):
        return attempt.submit_failure
    answer = submit_attempt(run, config, attempt.number, attempt.exclude)
    if isinstance(answer, Submitted) or code_of(answer.reason) == "submit.in_progress":
        return ""
    return Message("event.rejected", attempt=attempt.number, reason=answer.reason)


def submit_after_resume(run: RunDir, before: History, wait_s: float) -> str:
    """The same, once the supervisor has tried the attempt that follows a resume."""
    journal, history, deadline = JournalReader(run.journal), History(), time.monotonic() + wait_s
    done = {item.number for item in before.attempts if item.ended or before.state.final}
    while read(run).secrets:
        history = fold(journal.new(), history)
        tried = any(
            item.submitted_at or item.submit_failure for item in history.attempts if item.number not in done
        )
        if (
            tried
            or history.state.final
            or time.monotonic() > deadline
            or not current_holder(supervisor_root(run))
        ):
            break
        time.sleep(0.1)
    return submit_waiting(run, history)
