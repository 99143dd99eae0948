"""Options and helpers that the run commands share."""

import json
import os
import shlex
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from ciuic.cli.options import echo
from ciuic.formats.run_id import has_id, has_own_supervisor, supervisor_root
from ciuic.messages import code_of, text
from ciuic.messages.language import current_language
from ciuic.system.errors import plainly

if TYPE_CHECKING:
    from ciuic.formats.layout import RunDir
    from ciuic.supervisor.view.load import Reading
    from ciuic.supervisor.view.run_view import RunView

Name = Annotated[str, typer.Argument(metavar="RUN", help="Run ID, name, suffix or directory.")]
NameOrNewest = Annotated[
    str, typer.Argument(metavar="[RUN]", help="Run ID, name, suffix or directory. Default: the newest run.")
]
Where = Annotated[
    Path | None, typer.Option("--root", help="Directory of the runs. Default: CIUIC_ROOT, or ./runs.")
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]


def root_option(root: Path | None) -> str:
    """What a printed command needs to find the same runs; "" for the default root."""
    default = os.environ.get("CIUIC_ROOT") or "runs"
    place, usual = (Path(item).expanduser().resolve() for item in (root or default, default))
    return "" if place == usual else shlex.join(["--root", str(place)])


def patience() -> Any:
    """For all questions of this command to Slurm, whatever the number of runs."""
    from ciuic.slurm.scheduler.timeouts import QueryDeadline
    from ciuic.supervisor.view.load import LOOK_S

    return QueryDeadline(LOOK_S)


def tell_silence(slurm: Any, lang: str) -> None:
    from ciuic.supervisor.core.messages.truncate import one_line

    if code_of(slurm.silent) == "interruptions.throttled":
        typer.echo(text("interruptions.view_throttled", lang), err=True)
    elif slurm.silent:
        typer.echo(text("view.slurm_silent", lang, why=one_line(slurm.silent, 200)), err=True)


def read(root: Path | None, name: str, now: float, slurm: Any, watched: dict[str, Any] | None = None) -> Any:
    try:
        return read_of(find(root, name), now, slurm, watched)
    except (OSError, ValueError) as error:
        fail(name, error)


def read_of(run: Any, now: float, slurm: Any, watched: dict[str, Any] | None) -> Any:
    """One observation, without `slurm` of files only; `watched` keeps the observers."""
    from ciuic.supervisor.adapters.readers.rundir import Observer
    from ciuic.supervisor.view.load import read as read_run

    observer = None if watched is None else watched.setdefault(run.run_id, Observer(run))
    return read_run(run, now, time.monotonic(), slurm=slurm, observer=observer)


def find(root: Path | None, name: str) -> Any:
    from ciuic.supervisor.adapters.runs import NoSuchRunError, find_newest, root_of

    try:
        run = find_newest(root_of(root), name)
    except NoSuchRunError as error:
        report_deleted(root)
        fail("ciuic", error)
    if not name:  # the newest run may be a deleted one
        report_deleted(root)
    return run


def report_deleted(root: Path | None) -> None:
    """Slurm is asked only if a job has left files behind, as it does when it goes on writing."""
    from ciuic.slurm.scheduler.orphans import find_orphans, still_running
    from ciuic.supervisor.adapters.runs import root_of

    place = root_of(root)
    remains = (place.run(path.name) for path in place.path.glob("[!.]*-*t*-????"))
    orphans = find_orphans(place, slurm=False)
    if not orphans and any(not os.access(run.config, os.F_OK) for run in remains):
        orphans = find_orphans(place, slurm=True)
    for run in dict.fromkeys(item.run for item in orphans):
        echo(still_running(run), err=True)


def unwatched_s(reading: Any, now: float) -> float | None:
    """The age of the last journal entry if no supervisor is running; None if one is, or the run has finished."""
    from ciuic.supervisor.adapters.leadership import current_holder

    if reading.history.state.final or current_holder(supervisor_root(reading.run)) is not None:
        return None
    since: float = reading.events[-1].time if reading.events else now
    return max(0.0, now - since)


def own_supervisor_advice(run: "RunDir", lang: str) -> str:
    """Advice for a run that `ciuic supervise` would not manage; empty for any other."""
    from ciuic.slurm.location import run_arguments
    from ciuic.supervisor.view.labels import command_name

    if not has_own_supervisor(run):
        return ""
    return (
        text("run_id.repeat", lang)
        if has_id(run)
        else f"{command_name()} resume --follow {run_arguments(run)}"
    )


def view_for(reading: "Reading", now: float) -> "RunView":
    """The view of a run, by whether a supervisor runs for it."""
    from ciuic.supervisor.adapters.leadership import current_holder
    from ciuic.supervisor.view.run_view import view_of

    holder = None if reading.history.state.final else current_holder(supervisor_root(reading.run))
    return view_of(reading, now, supervised=bool(holder), supervised_since=holder.since if holder else 0.0)


def wait(seconds: float) -> bool:
    time.sleep(seconds)
    return True


def fail(what: str, error: Exception) -> NoReturn:
    typer.echo(f"{what}: {plainly(error, current_language())}", err=True)
    raise typer.Exit(1) from None


def out(value: Mapping[str, Any]) -> None:
    """Print JSON with message codes. Undecodable bytes of a path or log line are escaped."""
    from ciuic.supervisor.view.outputs import rendered

    typer.echo(json.dumps(rendered(value), ensure_ascii=False).encode(errors="backslashreplace").decode())
