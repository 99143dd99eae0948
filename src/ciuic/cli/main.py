"""The command line: mounts each program's commands. Importing it takes no torch and no submitit."""

import os
import signal
import sys
from contextlib import suppress
from io import TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from ciuic.entry import prepare

if TYPE_CHECKING:
    from typer import Typer


def application() -> "Typer":
    """All commands."""
    from typer import Option, Typer

    from ciuic.cli.help import Commands
    from ciuic.cli.launch import app as launch
    from ciuic.cli.supervision import app as supervision
    from ciuic.cli.trainer.app import app as trainer
    from ciuic.messages import text

    app = Typer(
        name="ciuic",
        cls=Commands,
        help=" ".join(text("install.about", lang) for lang in ("en", "zh")),
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # help texts name sections such as [node]; they are no markup
    )

    @app.callback(result_callback=_follow)
    def common(
        version: Annotated[
            bool, Option("--version", callback=_tell_version, is_eager=True, help="Print the version.")
        ] = False,
    ) -> None:
        pass

    launch.mount(app)
    supervision.mount(app)
    app.add_typer(trainer, name="trainer", help="Prepare data, size the micro-batch, build CPU Adam.")
    return app


def _follow(result: object, **_options: object) -> None:
    """A command that has submitted a run with `--follow` returns it, and it is followed here."""
    from ciuic.cli.launch.follow import Followed

    if isinstance(result, Followed):
        from ciuic.cli.supervision.follow import follow

        sys.exit(follow(result))


def _tell_version(wanted: bool) -> None:
    if wanted:
        from ciuic.system.installation import package_version

        print(f"ciuic {package_version()}")
        sys.exit(0)


def _anchor_python_path() -> None:
    """Follow each relative PYTHONPATH entry with its absolute form: workers start in the run directory."""
    entries: list[str] = []
    with suppress(KeyError, FileNotFoundError):  # not set, or the working directory was deleted
        for entry in os.environ["PYTHONPATH"].split(os.pathsep):
            relative = entry and not Path(entry).is_absolute()
            entries += [entry, str(Path(entry).absolute())] if relative else [entry]
        os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(entries))


def _prepare_streams() -> None:
    for name in ("stdin", "stdout", "stderr"):
        if (
            stream := getattr(sys, name)
        ) is None:  # closed: the next file that is opened would take its place
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), "w", errors="replace"))
        elif name != "stdin" and isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # a terminal in GBK or ASCII must not end a command


def main() -> None:
    """Entry point of `ciuic`."""
    if os.getpid() == 1:  # the kernel drops a signal for which a container's first process has no handler
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    _prepare_streams()
    prepare()
    _anchor_python_path()
    try:
        application()(prog_name="ciuic")
    except KeyboardInterrupt:  # during the imports, before typer handles it
        sys.exit(130)
    except ModuleNotFoundError as error:
        from ciuic.messages import localize
        from ciuic.system.installation import EXTRAS, not_installed

        if error.name is None or error.name not in EXTRAS:
            raise
        print(localize(not_installed(error.name)), file=sys.stderr)
        sys.exit(78)
