"""Creates a run and submits its first attempt. A failure before the intent is journalled leaves nothing behind."""

import os
import secrets
import shutil
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import filterfalse
from pathlib import Path

from ciuic.config import ConfigError, Problem, RunConfig, digest, dump, hub
from ciuic.config.variables import node_specific
from ciuic.formats import privacy, spool
from ciuic.formats.journal.events import (
    AttemptIntended,
    AttemptSubmitted,
    RunCreated,
    StateChanged,
    SubmitFailed,
)
from ciuic.formats.journal.file import Journal
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, write_control
from ciuic.formats.protocol.non_finite import first_nan_after
from ciuic.messages import Message
from ciuic.slurm import search_paths, standard_input
from ciuic.slurm.scheduler.find import Finding, find_attempt
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.slurm.submission import environment, submit
from ciuic.slurm.submission.clusters import cluster_problems
from ciuic.slurm.submission.container import inside
from ciuic.slurm.submission.local_gpus import gpu_problems
from ciuic.slurm.submission.request import attempt_tag
from ciuic.slurm.submission.storage import storage_problems
from ciuic.states import ControlPhase, RunState
from ciuic.system import files, nfs
from ciuic.system.files import FileLock
from ciuic.system.installation import package_version

FIND_S = 5.0  # after a submission in doubt; a supervisor asks again
# Slurm replaces `%` in the paths of output files, and takes backslashes and line ends apart.
_NOT_IN_PATHS = frozenset('%\\"\n\r')


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What became of the first attempt. `problem` "" when it is in the queue, or a supervisor sees to it.

    `doubtful`: with that problem it may be in the queue all the same. `retried`: a supervisor will submit it again.
    """

    run: RunDir
    job_id: str = ""
    problem: str = ""
    left_to_supervisor: bool = False
    doubtful: bool = False
    retried: bool = False


def create_run(
    config: RunConfig, root: Path, prepare: Callable[[RunDir], None] = lambda _: None, run_id: str = ""
) -> RunDir:
    """Make the directory of a new run: configuration, control.json and journal, complete or not at all.

    `prepare` is called with the directory before it gets its final name.

    Raises:
        ConfigError: the configuration asks for what cannot be submitted from here, or the model cannot be downloaded.
        OSError: the directory cannot be written, or one with this `run_id` exists.
    """
    problems = submission_problems(config, root) or fetch_model(config)
    if problems:
        raise ConfigError(config.run.name, problems)
    privacy.make_root(root)
    if problems := storage_problems(root):
        raise ConfigError(config.run.name, problems)
    # What was asked for may be relative, or another place than --root: alerts name files by what stands here.
    config = config.model_copy(update={"run": config.run.model_copy(update={"root": str(root.absolute())})})
    run_id = run_id or new_run_id(config.run.name, datetime.now(UTC), secrets.token_hex(2))
    # Whoever looks through the root sees it only when it is whole.
    aside = RunDir(path=root / f".{run_id}.{secrets.token_hex(4)}")
    try:
        aside.path.mkdir(privacy.mode_under(root))
        _fill(aside, run_id, config)
        prepare(aside)
        run = RunDir(path=root / run_id)
        aside.path.rename(run.path)
    except BaseException:
        shutil.rmtree(aside.path, ignore_errors=True)
        raise
    files.sync_directory(root)
    return run


def first_attempt(run: RunDir, config: RunConfig, lock: FileLock | None = None) -> Outcome:
    """Hand in attempt 1 under the run's lock, which the caller may hold already: intent, submission, outcome."""
    lock = lock or FileLock(run.lock)
    if not lock.acquire(f"submit pid {os.getpid()}\n"):
        return Outcome(run=run, left_to_supervisor=True)  # it was faster than we are
    try:
        with closing(Journal(run.journal, clock=time.time, epoch=0)) as journal:
            journal.replay()
            return _submit_first(run, config, journal)
    finally:
        lock.release()


def new_run_id(name: str, now: datetime, token: str) -> str:
    """`<name>-20250131t235959-1a2b`: sorts by time, fits a Slurm job name."""
    return f"{name}-{now:%Y%m%dt%H%M%S}-{token}"


def submission_problems(config: RunConfig, root: Path) -> list[Problem]:
    """What is wrong with a configuration only because it is to be submitted, here."""
    found = [*gpu_problems(config.job, os.environ), *cluster_problems(config.job)]
    unset = filterfalse(node_specific, config.job.undefined_on(os.environ))
    found += [Problem(where="job.environment", what=Message("check.variable_unset", name=it)) for it in unset]
    odd = [path for path in inside(config, root) if any(sign in path for sign in ",: \t")]
    if config.job.image and odd:
        what = Message("config.mount_path", path=repr(odd[0]))
        found.append(Problem(where="job.image", what=what))
    bad = sorted(_NOT_IN_PATHS & set(str(root)))
    if bad:
        found.append(
            Problem(
                where="run.root", what=Message("config.slurm_path", path=repr(str(root)), sign=repr(bad[0]))
            )
        )
    return found


def fetch_model(config: RunConfig) -> list[Problem]:
    """Download the weights of a hub model here: compute nodes may have no network."""
    if config.model.init_from and not config.job.command:
        try:
            hub.fetch_weights(Path(config.model.init_from))
        except hub.HubError as error:
            return [Problem(where="model.init_from", what=str(error))]
    return []


def _fill(place: RunDir, run_id: str, config: RunConfig) -> None:
    files.replace_file(place.config, dump(config).encode())
    search_paths.keep(place, config.job, os.environ)
    environment.store(place, config, os.environ)
    for directory in (place.requests, place.attempts, place.checkpoints, place.metrics):
        directory.mkdir()
    nfs.touch(place.lock)
    first = Control(attempt=1, generation=1, phase=ControlPhase.PREPARE, nan_after=first_nan_after(config))
    write_control(place, first)
    with closing(Journal(place.journal, clock=time.time, epoch=0)) as journal:
        journal.append(beginning(run_id, config))


def beginning(run_id: str, config: RunConfig) -> RunCreated:
    """A journal's first event, also to replace a lost one."""
    return RunCreated(
        run=run_id,
        config_digest=digest(dump(config)),
        version=package_version(),
        target_steps=config.run.steps,
        target_tokens=config.run.tokens,
    )


def _submit_first(run: RunDir, config: RunConfig, journal: Journal) -> Outcome:
    reason = Message("policy.first_attempt")
    journal.append(AttemptIntended(attempt=1, tag=attempt_tag(run.run_id, 1), reason=reason))
    with (
        standard_input.for_agent(config.job, first=True, waits=(run.path / spool.MARKER).exists()) as own,
        standard_input.with_own_file(run, config.job, own) as stdin,
    ):
        answer = submit.submit_attempt(run, config, 1, stdin=stdin)
    # Only here: for a later attempt, the same error means that the supervisor's environment lacks SLURM_CONF.
    if isinstance(answer, submit.SubmitFailed) and (why := submit.unconfigured(answer.reason)):
        journal.append(SubmitFailed(attempt=1, reason=why, permanent=True))
        journal.append(StateChanged(state=RunState.FAILED, reason=why))
        return Outcome(run=run, problem=why)
    if isinstance(answer, submit.SubmitFailed) and answer.doubtful:
        found = find_attempt(run, 1, QueryDeadline(FIND_S))
        if found.finding is Finding.FOUND:
            journal.append(AttemptSubmitted(attempt=1, job_id=found.job_id, adopted=True))
            return Outcome(run=run, job_id=found.job_id)
    if isinstance(answer, submit.SubmitFailed):
        journal.append(SubmitFailed(attempt=1, reason=answer.reason, permanent=answer.permanent))
        return Outcome(run=run, problem=answer.reason, doubtful=answer.doubtful, retried=not answer.permanent)
    journal.append(AttemptSubmitted(attempt=1, job_id=answer.job_id))
    return Outcome(run=run, job_id=answer.job_id)
