"""`ciuic profile`: profile the next steps of a run, or show earlier profiles."""

import json
from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.commands.operate import explained
from ciuic.cli.supervision.common import Name, Where
from ciuic.formats.layout import Root, RunDir
from ciuic.messages import localize, text
from ciuic.messages.language import language

_WAIT_S = 300.0


def profile(
    run: Name,
    steps: Annotated[
        int | None, typer.Option("--steps", min=1, max=20, help="Steps to profile. Usually 3, on GPUs 1.")
    ] = None,
    ranks: Annotated[
        str, typer.Option("--ranks", metavar="N,N…", help="Ranks to profile. Default: the recipe's, or 0.")
    ] = "",
    show: Annotated[bool, typer.Option("--show", help="Show the latest existing profile.")] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON; with --show, all existing profiles.")
    ] = False,
    lang: Lang = "",
    root: Where = None,
    wait: Annotated[float, typer.Option("--wait", help="Seconds to wait for the outcome.")] = _WAIT_S,
) -> None:
    """Profile the next training steps.

    Prints a time breakdown and writes traces for Perfetto.
    """
    from ciuic.cli.supervision.profile_table import facts, places, table
    from ciuic.supervisor.adapters.runs import NoSuchRunError, find_active, root_of

    words = language(lang)
    wanted = _ranks(ranks)
    place = root_of(root)
    try:
        found = find_active(place, run)
        place = Root(path=found.path.parent)
        there = places(found) if show else [_ask(place, found, steps or 0, wanted, wait)]
    except (NoSuchRunError, OSError, ValueError) as error:
        typer.echo(f"profile: {explained(error, place.path)}", err=True)
        raise typer.Exit(1) from None
    if as_json:
        typer.echo(json.dumps(facts(found, there), ensure_ascii=False))
    elif there:
        typer.echo(table(there[-1], words))
        for older in there[:-1]:
            typer.echo(text("profile_table.earlier", words, path=older))
    else:
        typer.echo(text("profile_table.none", words, run=found.run_id))


def _ask(root: Root, run: RunDir, steps: int, ranks: list[int], wait_s: float) -> Path:
    """The directory of the profile that was made for us.

    Raises:
        ValueError: there is none, and why.
    """
    from ciuic.formats.protocol.requests import RequestKind
    from ciuic.supervisor.service.client import ask

    args = {"steps": steps, "ranks": ranks}

    def say(message: str) -> None:
        typer.echo(localize(message), err=True)

    outcome = ask(root, run, RequestKind.PROFILE, wait_s=wait_s, say=say, args=args)
    if not outcome.ok:
        raise ValueError(localize(outcome.text))
    return Path(outcome.text.splitlines()[0])


def _ranks(value: str) -> list[int]:
    parts = [part.strip() for part in value.split(",") if part.strip()]
    if not all(part.isdecimal() for part in parts):
        raise typer.BadParameter(text("command.bad_ranks", value=repr(value)))
    return [int(part) for part in parts]
