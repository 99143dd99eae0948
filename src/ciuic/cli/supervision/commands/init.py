"""`ciuic init`: write a starter recipe."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Executor, Lang, exit_on
from ciuic.messages import localize, text
from ciuic.system.installation import TRAINER_MODULES, missing_extra

_DEFAULT = Path("ciuic.toml")


def init(
    path: Annotated[
        Path, typer.Argument(metavar="[PATH]", help="The .toml file to write, or a directory for ciuic.toml.")
    ] = _DEFAULT,
    executor: Annotated[Executor, typer.Option(help="Run on this machine or on Slurm.")] = Executor.LOCAL,
    command: Annotated[
        str,
        typer.Option(help='Your own training script, such as "python train.py"; else the built-in trainer.'),
    ] = "",
    lang: Lang = "",  # noqa: ARG001 - its callback sets the language
) -> None:
    """Write a starter recipe.

    For the built-in trainer, it also prepares a small corpus. Nothing is overwritten.
    """
    from ciuic.supervisor.demo import starter
    from ciuic.supervisor.view.labels import command_name

    try:
        words = shlex.split(command)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--command") from None
    with exit_on(OSError, RuntimeError, command="init"):  # RuntimeError: an unknown ~user
        path = path.expanduser()
        if path.is_dir() or not (path.suffix or path.exists()):
            path /= _DEFAULT
        starter.write(path, executor, words)
    typer.echo(text("starter.written", path=path))
    steps = [] if words else _prepare_corpus(path.parent / starter.CORPUS)
    typer.echo(text("starter.next"))
    for step in [*steps, ["check", str(path)], ["submit", str(path)], ["supervise"]]:
        typer.echo(f"  {shlex.join([command_name(), *step])}")


def _prepare_corpus(corpus: Path) -> list[list[str]]:
    """Prepare the corpus if the packages for it are installed. Returns the commands left to the user."""
    from ciuic.supervisor.demo import starter

    if missing := missing_extra(*TRAINER_MODULES):
        typer.echo(localize(missing), err=True)
        return [starter.prepare_arguments(corpus)]
    if not (corpus / "index.json").exists():
        typer.echo(text("demo.prepare"))
        with exit_on(starter.DemoError, command="init"):
            starter.run_ciuic(starter.prepare_arguments(corpus))
    return []
