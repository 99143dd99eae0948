"""What `ciuic submit` and `ciuic run` share: create the run, submit it and report."""

import errno
import os
import shlex
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import typer

from ciuic.cli.launch.command_warnings import restart_warnings
from ciuic.cli.launch.existing import run_with_id, warn_of_same_command
from ciuic.cli.launch.follow import Followed, Interrupts
from ciuic.cli.launch.recipe_warnings import missing_in_job
from ciuic.cli.launch.settings import warn, without_secrets
from ciuic.cli.launch.site_check import check_site
from ciuic.cli.options import echo
from ciuic.config import ConfigError, RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats import spool
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.run_id import SIGTERM_MARKER, has_id, has_own_supervisor, normalized, supervisor_root
from ciuic.messages import Message
from ciuic.slurm import standard_input
from ciuic.slurm.scheduler.timeouts import telling
from ciuic.slurm.submission import environment
from ciuic.slurm.submission.allocation import read_allocation, step_command
from ciuic.slurm.submission.create import FIND_S, Outcome, create_run, first_attempt, submission_problems
from ciuic.slurm.submission.identity import choose_supervisor, record_command
from ciuic.slurm.submission.platforms import Position
from ciuic.slurm.submission.request import build_request
from ciuic.slurm.submission.submit import local_dry_run, render_dry_run
from ciuic.states import ExitCode
from ciuic.supervisor.view.labels import command_name
from ciuic.system import files, nfs
from ciuic.system.errors import plainly
from ciuic.system.installation import TRAINER_MODULES
from ciuic.system.machine import wrappers
from ciuic.system.secrets import concealed_names
from ciuic_hook.shared.saves.ownership import record_owner


def submit_run(  # noqa: PLR0913 - the options of two commands
    config: RunConfig,
    *,
    source: str,
    root: Path | None,
    dry_run: bool,
    store: Callable[[RunDir], None] = lambda _: None,
    follow: bool = False,
    run_id: str = "",
    node: Position | None = None,
    announce: Callable[[], None] = lambda: None,
) -> Followed | None:
    """Create the run, submit its first attempt and print its id last. `store` adds files to the new directory.

    With `follow` the run is returned instead, and nothing is printed to stdout. With `run_id` it is returned too, and
    may exist already. `announce` is called only for a new run. `node`: the command is one of several.
    """
    environment.undo_locale_coercion()
    config = without_secrets(config)
    # The exit of a container's command would kill the job, and report success.
    follow = (
        follow or bool(node) or (bool(run_id) and not executor_of(config.job).scheduler and wrappers() == [])
    )
    if follow and os.isatty(1):  # without a terminal, progress bars take their size from these
        os.environ.update(zip(("COLUMNS", "LINES"), map(str, shutil.get_terminal_size()), strict=True))
    place = Path(root or os.environ.get("CIUIC_ROOT") or config.run.root).expanduser().resolve()

    followed = partial(
        Followed,
        continues=True,
        detached=not follow,
        node_rank=node.rank if node else None,
        command=tuple(config.job.command),
    )

    def existing() -> RunDir | None:
        return run_with_id(place, run_id, config, store, node) if run_id else None

    try:
        if run := existing():
            return _repeated(run, followed, dry_run=dry_run, follow=follow)
        announce()
        if not dry_run:
            _require_trainer(config)
        warn(config)
        check_site(config, store, source=source, refuse=not dry_run)
        if dry_run:
            _print_dry_run(config, place, source, store)
            return None
        try:
            outcome, interrupts = _create_and_submit(
                config, place, store, follow=follow, run_id=run_id, node=node
            )
        except OSError as error:  # the same command may have been quicker
            if error.errno in {errno.ENOTEMPTY, errno.EEXIST} and (run := existing()):
                return _repeated(run, followed, dry_run=False, follow=follow)
            raise
    except OSError as error:
        echo(Message("submit.create_failed", place=place, why=plainly(error)), err=True)
        raise typer.Exit(ExitCode.FAILED) from error
    _report(outcome, config, follow=follow)
    if not (follow or run_id):
        return None
    return followed(run=outcome.run, interrupts=interrupts)


def _repeated(
    run: RunDir, followed: Callable[..., Followed], *, dry_run: bool, follow: bool
) -> Followed | None:
    if dry_run:
        echo(Message("run_id.exists", path=run.path))
        return None
    interrupts = Interrupts(saves=True) if follow else None
    return followed(run=run, interrupts=interrupts, repeated=True)


def _print_dry_run(config: RunConfig, root: Path, source: str, store: Callable[[RunDir], None]) -> None:
    if problems := submission_problems(config, root):
        raise ConfigError(source, problems)
    run = RunDir(path=root / f"{config.run.name}-dry-run")
    if not executor_of(config.job).scheduler:
        for line in local_dry_run(run, config):
            echo(line)
    elif config.job.allocation and (allocation := read_allocation(config.job.allocation)):
        typer.echo(shlex.join(step_command(run, config.job, build_request(run, config, 1), 1, allocation)))
    elif config.job.script:  # the request is made from the stored files
        with TemporaryDirectory() as folder:
            scratch = RunDir(path=Path(folder, run.run_id))
            scratch.path.mkdir()
            store(scratch)
            echo(render_dry_run(scratch, config).replace(folder, str(root)))
    else:
        echo(render_dry_run(run, config))
    _name_secrets(config)


def _create_and_submit(
    config: RunConfig,
    root: Path,
    store: Callable[[RunDir], None],
    *,
    follow: bool,
    run_id: str = "",
    node: Position | None = None,
) -> tuple[Outcome, Interrupts | None]:
    """The run is locked before a supervisor can see it, because only this process is sure to have the secrets."""
    locks: list[files.FileLock] = []

    def prepare(run: RunDir) -> None:
        store(run)
        record_owner(run.path)
        if run_id:
            record_command(run, run_id, config, node)
        if run_id or (follow and wrappers() == []):
            nfs.touch(run.path / SIGTERM_MARKER)
        if run_id or follow:
            choose_supervisor(run, config)
        if follow:
            spool.request(run)
        standard_input.record(run, config.job)
        locks.append(files.FileLock(run.lock))
        locks[0].acquire(f"submit pid {os.getpid()}\n")

    try:
        run = create_run(config, root, prepare, normalized(run_id))
    except OSError:
        for lock in locks:  # on NFS, the open file has kept the temporary directory
            lock.release()
            with suppress(OSError):
                lock.path.parent.rmdir()
        raise
    # From here on, Ctrl-C must not leave a job behind.
    interrupts = Interrupts(saves=bool(run_id)) if follow else None
    warn_of_same_command(run, config)
    if not executor_of(config.job).scheduler:
        return first_attempt(run, config, locks[0]), interrupts
    most_s = config.supervisor.submit_timeout_s + FIND_S
    with telling(partial(echo, err=True), Message("submit.waiting", seconds=most_s)):
        return first_attempt(run, config, locks[0]), interrupts


def _report(outcome: Outcome, config: RunConfig, *, follow: bool = False) -> None:
    run, supervised = outcome.run, _supervised(supervisor_root(outcome.run))
    starts_one = follow or has_own_supervisor(run)
    if supervised or not starts_one:
        _name_secrets(config)
    for doubt in () if outcome.problem or not config.metadata.watched else restart_warnings(config):
        echo(doubt, err=True)
    program = command_name()
    if not (supervised or starts_one):
        command = shlex.join([program, "supervise", "--root", str(run.path.parent)])
        echo(Message("run_command.no_supervisor", command=command), err=True)
    if outcome.problem:
        code = "submit.unconfirmed" if outcome.doubtful else "submit.not_queued"
        echo(Message(code, run=run.run_id, why=outcome.problem), err=True)
        if outcome.retried and not has_id(run):
            command = shlex.join([program, "cancel", run.run_id, "--root", str(run.path.parent)])
            echo(Message("submit.retried", command=command), err=True)
    elif executor_of(config.job).nodes_join:
        echo(Message("platform.created", path=run.path), err=True)
    elif outcome.left_to_supervisor:
        echo(Message("submit.delegated", path=run.path), err=follow)
    else:
        echo(Message("submit.submitted", job=outcome.job_id, path=run.path), err=follow)
    if follow:
        return
    typer.echo(run.run_id)
    if outcome.problem:
        raise typer.Exit(ExitCode.FAILED)


def _name_secrets(config: RunConfig) -> None:
    placeholders = concealed_names(" ".join(config.job.command))
    if names := environment.select(config, os.environ).secrets:
        echo(Message("run_command.secrets_needed", names=", ".join(names), count=len(names)), err=True)
        for name in (name for name in names if name.startswith("SECRET_") and name in placeholders):
            echo(Message("run_command.secret_argument", name=name), err=True)


def _supervised(root: Root) -> bool:
    try:
        return files.lock_is_held(root.supervisor(os.getuid()).lock)
    except OSError:
        return False


def _require_trainer(config: RunConfig) -> None:
    """Refuse a local run that cannot start. Slurm's nodes may have packages that this machine lacks."""
    job = config.job
    if (
        not executor_of(job).scheduler
        and not job.command
        and (missing := missing_in_job(job, *TRAINER_MODULES))
    ):
        echo(missing, err=True)
        raise typer.Exit(ExitCode.CONFIG)
