"""Makes a copied, restored or renamed directory a run of its own, once no job depends on it."""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

from ciuic.config import ConfigError, read_resolved
from ciuic.config.amend import amended
from ciuic.config.executors import executor_of
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.requests import RequestKind, read_requests, remove_request
from ciuic.formats.run_id import has_id, has_own_supervisor, supervisor_root
from ciuic.messages import Message, join
from ciuic.slurm.location import Kind, Location, locate, record_location, relatives, run_arguments
from ciuic.slurm.scheduler.live_jobs import LiveJob, jobs_named, live_jobs
from ciuic.slurm.submission import withheld
from ciuic.slurm.submission.create import beginning
from ciuic.states import RunState
from ciuic.supervisor.adapters.adoption import adopt, close_attempts
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.policy.commands.requests import FOR_VARIABLES
from ciuic.supervisor.core.policy.guards import waits_for_variables
from ciuic.supervisor.service.client import Outcome, ask, check_owner
from ciuic.supervisor.service.waiting_attempt import may_submit, submit_after_resume
from ciuic.system.files import FileLock, lock_is_held


def running_jobs(run: RunDir) -> list[LiveJob]:
    """Works with a damaged journal and a damaged run.toml."""
    history = fold(JournalReader(run.journal).new())
    ended = {attempt.number for attempt in history.attempts if attempt.ended or attempt.submit_impossible}
    try:
        slurm = executor_of(read_resolved(run.config).job).scheduler
    except ConfigError:
        slurm = False
    journalled = {attempt.number: attempt.job_id for attempt in history.attempts if attempt.job_id}
    return live_jobs(run, slurm=slurm, ended=ended, journalled=journalled)


def describe(jobs: list[LiveJob], run: RunDir) -> str:
    """What still runs, and how to end it."""
    return join(_describe(item, run) for item in jobs)


def _describe(live: LiveJob, run: RunDir) -> str:
    job = live.job
    if live.doubt:
        target = job.job_id or f"--name={job.run.run_id}"
        return Message("cancel.slurm_unknown", job=job.job_id or "?", reason=live.doubt, target=target)
    if live.slurm:
        code = "cancel.completing" if live.state.startswith("COMPLETING") else "cancel.slurm_job"
        return Message(code, job=job.job_id, state=live.state)
    if live.host:
        return Message("cancel.other_host", host=live.host, run=run_arguments(run))
    if live.pids:
        return Message("cancel.processes", pids=" ".join(map(str, live.pids)))
    return Message("platform.still_running" if live.joined else "cancel.submitting", attempt=job.attempt)


def original_in_use(run: RunDir, origin: RunDir) -> str:
    """Why the original of this copy has a job or may get one; empty if it is at rest."""
    if os.access(origin.config, os.R_OK):
        history = fold(JournalReader(origin.journal).new())
        if running_jobs(origin) or (history.run and not history.state.final):
            state = label("state", history.state)
            return Message(
                "location.original_in_use", origin=origin.path, state=state, run=run_arguments(origin)
            )
    elif jobs := running_jobs(run):
        return Message("location.original_unseen", origin=origin.path, jobs=describe(jobs, run))
    return ""


def resume(
    root: Root, run: RunDir, *, wait_s: float, say: Callable[[str], None], args: Mapping[str, Any]
) -> Outcome:
    """`ciuic resume`, which never starts a job beside one of the same run."""
    check_owner(run, RequestKind.RESUME)
    if reason := _prepare_resume(run):
        return Outcome(ok=False, text=reason)
    history, settings = fold(JournalReader(run.journal).new()), args.get("set", ())
    if waits_for_variables(history) and not settings:
        args = {**args, FOR_VARIABLES: True}
    if (history.state.final or FOR_VARIABLES in args) and may_submit(run, history):
        config = read_resolved(run.config)
        config = (
            amended(config, settings, source=run.run_id, saved=history.saved_step)[0] if settings else config
        )
        try:
            withheld.accept(run, config, settings)
        except ValueError:  # a supervisor that has not yet tried may have what this shell lacks
            if not (history.state.final and current_holder(supervisor_root(run))):
                raise
    outcome = ask(root, run, RequestKind.RESUME, wait_s=wait_s, say=say, args=args)
    problem = outcome.ok and submit_after_resume(run, history, wait_s)
    return Outcome(ok=False, text=problem) if problem else outcome


def _prepare_resume(run: RunDir) -> str:
    """Take over the directory if it is not the original. Returns why it must not be resumed, or an empty text."""
    location, config = locate(run), read_resolved(run.config)
    if location.kind is Kind.COPY and (reason := original_in_use(run, location.origin)):
        return reason
    if location.kind is Kind.MOVED and (jobs := running_jobs(run)):
        return Message(
            "location.job_running",
            origin=location.origin.path,
            jobs=describe(jobs, run),
            run=run_arguments(run),
        )
    if active := next(filter(_is_active, relatives(run)), None):
        return Message("location.copy_in_use", copy=active.path, run=run_arguments(active))
    slurm = executor_of(config.job).scheduler
    if (
        location.kind is Kind.ORIGINAL
        and not (slurm or has_own_supervisor(run))
        and (remote := [job for job in running_jobs(run) if job.host])
    ):
        return describe(remote, run)
    newest = fold(JournalReader(run.journal).new()).newest
    if location.kind is not Kind.ORIGINAL or (newest and newest.ended):
        unrelated = (
            has_id(run) and not slurm and location.kind is Kind.ORIGINAL
        )  # another root may use the id
        others = [] if unrelated else jobs_named(location.origin.run_id, slurm=slurm)
        if others and not running_jobs(run):
            return Message("location.same_name", run=location.origin.run_id, jobs=" ".join(others))
    if location.kind is not Kind.ORIGINAL or _abandoned(run, location.origin):
        take_over(run, location, RunState.PAUSED, Message("location.moved_here", origin=location.origin.path))
    return ""


def _is_active(run: RunDir) -> bool:
    """Whether a supervisor may start a job from this directory, or one of its own still runs."""
    if locate(run).kind is not Kind.ORIGINAL:
        return False
    return not fold(JournalReader(run.journal).new()).state.final or bool(running_jobs(run))


def _abandoned(run: RunDir, origin: RunDir) -> bool:
    """Whether the run was moved in mid-training, and has neither a job nor a supervisor here."""
    supervised = supervisor_root(run).supervisor(os.getuid()).beat.exists() or lock_is_held(run.lock)
    if supervised or os.access(origin.config, os.F_OK):
        return False
    return not fold(JournalReader(run.journal).new()).state.final and not running_jobs(run)


def take_over(run: RunDir, location: Location, state: RunState, reason: str) -> None:
    """Leave the run without a job in `state`, unless it is completed. The caller has seen that its jobs are gone.

    Raises:
        OSError: the directory cannot be written, or is locked.
    """
    config, lock = read_resolved(run.config), FileLock(run.lock)
    if not lock.acquire(f"ciuic, pid {os.getpid()}\n"):
        raise BlockingIOError(Message("daemon.locked"))
    try:
        journal = JournalWriter(
            run, clock=time.time, epoch=0, guard=lambda: None, beginning=beginning(run.run_id, config)
        )
        with closing(journal):
            adopt(journal, lambda _: None)
            journal.append(ev.RunMoved(run=run.run_id, path=str(run.path), origin=str(location.origin.path)))
            if journal.history.state not in {RunState.COMPLETED, state}:
                journal.append(ev.StateChanged(state=state, reason=reason))
            close_attempts(journal, reason)
        for request in read_requests(run):  # they were made for the original
            remove_request(run, request.id)
        record_location(run)  # last: from here on a supervisor acts on the directory
    finally:
        lock.release()
