"""`ciuic report`: a self-contained HTML report of a run."""

import time
from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang, exit_on
from ciuic.cli.supervision.common import Json, NameOrNewest, Where, out, patience, tell_silence, view_for


def report(
    run: NameOrNewest = "",
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Output file, or - for stdout. Default: RUN.html."),
    ] = None,
    root: Where = None,
    as_json: Json = False,
    lang: Lang = "",
) -> None:
    """Write a self-contained HTML report of a run.

    It shows the timeline, faults, speed, metrics and lost time.
    """
    from ciuic.formats.privacy import mode_under
    from ciuic.messages.language import language
    from ciuic.supervisor.adapters.runs import NoSuchRunError, find_newest, root_of
    from ciuic.supervisor.report.build import report_facts
    from ciuic.supervisor.report.page import page
    from ciuic.supervisor.view.load import read

    with exit_on(NoSuchRunError, OSError, ValueError, command="report"):
        found = find_newest(root_of(root), run)
        words = "en" if as_json else language(lang)
        slurm, now = patience(), time.time()
        reading = read(found, now, time.monotonic(), slurm=slurm)
        facts = report_facts(reading, view_for(reading, now), words)
        tell_silence(slurm, language(lang))
        if as_json:
            out(facts)
            return
        text = page(facts, words).encode(errors="backslashreplace").decode()
        if output == Path("-"):
            typer.echo(text, nl=False)
            return
        place = output or Path(f"{found.run_id}.html")
        if not place.exists():
            place.touch(mode_under(found.path.parent) & 0o666)
        place.write_text(text, encoding="utf-8")
    typer.echo(str(place))
