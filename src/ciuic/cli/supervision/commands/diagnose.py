"""`ciuic diagnose`: find the cause of a job failure in its logs."""

import json
import time
from typing import Annotated

import typer

from ciuic.cli.options import Lang


def diagnose(
    logs: Annotated[
        list[str],
        typer.Argument(
            metavar="LOG…", help="Log files, directories, archives (.gz, .tar, …), or - for stdin."
        ),
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
    lang: Lang = "",
) -> None:
    """Find the cause of a failure in the logs of any job.

    Takes the logs of any launcher, from one rank or all.
    """
    from ciuic.messages.language import language
    from ciuic.supervisor.diagnose.run import diagnose as run
    from ciuic.supervisor.diagnose.show import problems, told

    outcome = run(logs, now=time.time())
    words = language(lang)
    for line in problems(outcome, words):
        typer.echo(line, err=True)
    if outcome.diagnosis is None:
        typer.echo("\n".join(told(outcome, words)), err=True)
        raise typer.Exit(1)
    if as_json:
        typer.echo(json.dumps(outcome.diagnosis.json(), ensure_ascii=False))
    else:
        typer.echo("\n".join(told(outcome, words)))
