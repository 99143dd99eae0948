"""`ciuic status`: the run list, or one run in detail."""

import shlex
import time
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.common import (
    Json,
    Where,
    find,
    out,
    own_supervisor_advice,
    patience,
    read,
    read_of,
    report_deleted,
    root_option,
    tell_silence,
    unwatched_s,
    view_for,
    wait,
)
from ciuic.messages import text

if TYPE_CHECKING:
    from ciuic.supervisor.view.outputs import RunRow, UnreadableRun

MaybeName = Annotated[
    str, typer.Argument(metavar="[RUN]", help="Run ID, name, suffix or directory. Default: all runs.")
]
_WATCH_S = 2.0


def status(
    run: MaybeName = "",
    root: Where = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Refresh until interrupted, without querying Slurm.")
    ] = False,
    as_json: Json = False,
    lang: Lang = "",
) -> None:
    """Show the status of all runs, or of one run in detail."""
    from ciuic.cli.supervision.run_list import show_runs
    from ciuic.cli.supervision.tables import show_run
    from ciuic.messages.language import language
    from ciuic.supervisor.view.outputs import RunsOutput
    from ciuic.supervisor.view.status import status_output

    if watch:
        if as_json:
            raise typer.BadParameter(text("command.watch_json"))
        _watch(root, run, language(lang))
        return
    slurm = patience()
    if run and as_json:
        now = time.time()
        out(status_output(view_for(read(root, run, now, slurm), now)))
    elif run:
        show_run(*_details(root, run, language(lang), slurm))
    elif as_json:
        out(RunsOutput(version=1, runs=_all_facts(root, slurm)[0]))
    else:
        show_runs(*_all_facts(root, slurm, lang=language(lang)), language(lang))
        report_deleted(root)
    tell_silence(slurm, language(lang))


def _watch(root: Path | None, name: str, lang: str) -> None:
    """The same picture again and again, in place."""
    from rich.console import Console
    from rich.live import Live

    from ciuic.cli.supervision.run_list import runs_view
    from ciuic.cli.supervision.tables import run_view

    seen: dict[str, Any] = {}  # run → its observer: whether a heartbeat moves shows only over time

    name = name and str(find(root, name).path)  # a newer run of this name must not replace it

    def read_status() -> Any:
        if name:
            return run_view(*_details(root, name, lang, None, seen))
        return runs_view(*_all_facts(root, None, seen, lang), lang, console.width)

    console = Console(highlight=False)
    try:
        with Live(read_status(), console=console, auto_refresh=False, screen=False) as live:
            while wait(_WATCH_S):
                live.update(read_status(), refresh=True)
    except KeyboardInterrupt:
        return


def _details(
    root: Path | None, name: str, lang: str, slurm: Any, watched: dict[str, Any] | None = None
) -> tuple[Any, Any, str, float | None, str]:
    """The arguments of `show_run`."""
    from ciuic.cli.supervision.sparkline import read_trend
    from ciuic.supervisor.view.labels import command_name
    from ciuic.supervisor.view.outputs import rendered
    from ciuic.supervisor.view.status import status_output
    from ciuic.supervisor.view.summary import recommendation

    now = time.time()
    reading = read(root, name, now, slurm, watched)
    root = reading.run.path.parent  # the run may have been named by its directory
    view = view_for(reading, now)
    facts = rendered(status_output(view), lang)
    age = unwatched_s(reading, now) if reading.events else None
    advice = recommendation(view, command_name(), root_option(root))
    if not advice and age is not None and not view.state.final:
        advice = own_supervisor_advice(reading.run, lang)
        if not advice and view.verdict.failed:
            advice = text("view.start_supervisor", lang, ciuic=command_name(), root=shlex.quote(str(root)))
    return facts, read_trend(reading.run), lang, age, advice


def _all_facts(
    root: Path | None, slurm: Any, watched: dict[str, Any] | None = None, lang: str = "en"
) -> tuple[list["RunRow | UnreadableRun"], Path, Any]:
    """One row per run. A run that cannot be read or formatted is listed as unknown, with the error."""
    from ciuic.cli.supervision.run_list import plain_cells
    from ciuic.formats.run_id import supervisor_root
    from ciuic.supervisor.adapters.leadership import current_holder
    from ciuic.supervisor.adapters.runs import root_of, runs_under
    from ciuic.supervisor.core.messages.truncate import one_line
    from ciuic.supervisor.view.outputs import UnreadableRun, rendered
    from ciuic.supervisor.view.run_view import view_of
    from ciuic.supervisor.view.status import run_row
    from ciuic.system.errors import plainly

    place = root_of(root)
    holder_of = cache(current_holder)
    active = []  # the supervisor of each run that needs one
    rows: list[RunRow | UnreadableRun] = []
    for run in runs_under(place):
        now = time.time()
        try:
            holder = holder_of(supervisor_root(run))
            reading, since = read_of(run, now, slurm, watched), holder.since if holder else 0.0
            view = view_of(reading, now, supervised=holder is not None, supervised_since=since)
            active += [] if view.state.final else [holder]
            row = rendered(run_row(view), lang)
            plain_cells(row, lang)  # fail here, not when the whole table is printed
            rows.append(row)
        except Exception as error:
            reason = one_line(plainly(error, lang), 2000)
            rows.append(UnreadableRun(run=run.run_id, state="unknown", reason=reason))
    return rows, place.path, holder_of(place) or (active[0] if active and all(active) else None)
