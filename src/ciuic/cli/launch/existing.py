"""The runs that a command has started before: the one with its `--id`, or unfinished ones with the same command."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import typer

from ciuic.cli.options import echo
from ciuic.config import ConfigError, Problem, RunConfig, read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RUN_ID, RunDir
from ciuic.formats.protocol.requests import Request, RequestKind, new_id, write_request
from ciuic.formats.run_id import has_id, has_own_supervisor, normalized, supervisor_root
from ciuic.messages import Message
from ciuic.slurm.location import Kind, locate, run_arguments
from ciuic.slurm.scheduler.live_jobs import jobs_named
from ciuic.slurm.scheduler.queue import Job, LocalQueue, read_beats
from ciuic.slurm.submission.create import fetch_model
from ciuic.slurm.submission.identity import differences, settings_of
from ciuic.slurm.submission.platforms import Position
from ciuic.slurm.submission.storage import storage_problems
from ciuic.states import ExitCode, RunState
from ciuic.system import files, nfs
from ciuic.system.errors import plainly, warning
from ciuic_hook.shared.saves.ownership import owner_of


def run_with_id(
    root: Path,
    given_id: str,
    config: RunConfig,
    store: Callable[[RunDir], None],
    node: Position | None = None,
) -> RunDir | None:
    """The run that this command continues; None if it is to create one. Exits if the id is another command's."""
    run, slurm = RunDir(path=root / normalized(given_id)), executor_of(config.job).scheduler
    # Slurm first: a run's directory exists before its job.
    jobs = jobs_named(run.run_id, slurm=True) if slurm and not has_id(run) else []
    if not (nfs.exists(run.path) and (run.path.is_file() or any(run.path.iterdir()))):
        if jobs:
            _refuse(Message("run_id.in_slurm", id=given_id, jobs=" ".join(jobs), root=root))
        return None
    if not has_id(run):
        _refuse(Message("run_id.taken", path=run.path))
    if (owner := owner_of(run.path)) != os.getuid():
        _refuse(Message("daemon.other_owner", owner=owner, uid=os.getuid()))
    try:
        found = differences(run, given_id, config, store, node)
    except ValueError as error:
        _refuse(plainly(error))
    if found:
        echo(Message("run_id.other_command", path=run.path), err=True)
        for item in found:
            echo(Message("config.problem", where=item.where, what=item.what), err=True)
        echo(Message("run_id.change", run=run_arguments(run)), err=True)
        raise typer.Exit(ExitCode.CONFIG)
    if node and (location := locate(run)).kind is not Kind.ORIGINAL:
        _refuse(Message("platform.other_path", path=run.path, origin=location.origin.path))
    if node and (problems := storage_problems(root) or fetch_model(config)):  # each node has its own mounts
        raise ConfigError("ciuic", problems)
    return run


def _refuse(why: str) -> NoReturn:
    raise ConfigError("ciuic", [Problem(where="--id", what=why)])


def warn_of_same_command(new: RunDir, config: RunConfig) -> None:
    """Name the active runs with this command, and the newest of those that have stopped."""
    stopped = []
    for run, history in _unfinished_like(new, config):
        if history.state.final:
            stopped.append((history.state_at, run.run_id, run_arguments(run)))
        else:
            code = "run_id.same_paused" if _pause_if_abandoned(run, history) else "run_id.same_active"
            echo(warning(Message(code, other=run.run_id, run=run_arguments(run))), err=True)
    if stopped:
        _, other, arguments = max(stopped)
        echo(warning(Message("run_id.same_stopped", other=other, run=arguments)), err=True)


def _unfinished_like(new: RunDir, config: RunConfig) -> Iterator[tuple[RunDir, History]]:
    wanted = _command(config)
    for path in sorted(new.path.parent.iterdir()):
        run = RunDir(path=path)
        with contextlib.suppress(OSError, ValueError):
            if run != new and RUN_ID.match(path.name) and _command(read_resolved(run.config)) == wanted:
                history = fold(JournalReader(run.journal).new())
                if not _completed(run, history) and locate(run).kind is Kind.ORIGINAL:
                    yield run, history


def _command(config: RunConfig) -> object:
    return (config.job.command, config.job.workdir) if config.job.workdir else settings_of(config)


def _completed(run: RunDir, history: History) -> bool:
    """Also if no supervisor has recorded it."""
    if history.state.final:
        return history.state is RunState.COMPLETED
    return {beat.done_code for beat in read_beats(run, history.at[0])} == {ExitCode.FINISHED}


def _pause_if_abandoned(run: RunDir, history: History) -> bool:
    """After a reboot, the new run's supervisor would restart this one beside it."""
    job = Job(run=run, attempt=history.at[0])
    with contextlib.suppress(OSError, ValueError):
        local = executor_of(read_resolved(run.config).job).one_machine and not has_own_supervisor(run)
        attended = any(map(files.lock_is_held, (run.lock, supervisor_root(run).supervisor(os.getuid()).lock)))
        if (
            local
            and not attended
            and owner_of(run.path) == os.getuid()
            and LocalQueue().poll([job])[job.key].state.ended
        ):
            write_request(run, Request(id=new_id(time.time()), kind=RequestKind.PAUSE, by="ciuic"))
            return True
    return False
