"""Options and error handling shared by the commands."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Annotated

import typer

from ciuic.messages import localize
from ciuic.messages.language import set_language
from ciuic.states import ExitCode
from ciuic.system.errors import plainly
from ciuic.system.installation import missing_extra


class Executor(StrEnum):
    """Values of `job.executor`."""

    LOCAL = "local"
    SLURM = "slurm"


def _known(context: typer.Context, value: str) -> str:
    """Zh or en, also as a locale's name (zh_CN.UTF-8). Anything else is said, not taken for English."""
    if value and not value.lower().startswith(("zh", "en")):
        raise typer.BadParameter(f"{value!r} is not supported; use zh or en")
    set_language(value)
    context.find_root().call_on_close(lambda: set_language(""))  # the top-level command prints errors
    return value


Lang = Annotated[
    str,
    typer.Option(
        "--lang", help="Output language: zh or en. Default: CIUIC_LANG, then the locale.", callback=_known
    ),
]


def require_modules(*modules: str) -> None:
    """Exit with the command that installs the extra, unless these modules are installed."""
    if missing := missing_extra(*modules):
        echo(missing, err=True)
        raise typer.Exit(ExitCode.CONFIG)


@contextmanager
def exit_on(*errors: type[Exception], command: str) -> Iterator[None]:
    """Report these errors without a traceback and exit with 1."""
    try:
        yield
    except errors as error:
        typer.echo(f"{command}: {localize(plainly(error))}", err=True)
        raise typer.Exit(ExitCode.FAILED) from error


def echo(message: str, *, err: bool = False) -> None:
    """Print a message in the language of the running command."""
    typer.echo(localize(message), err=err)
