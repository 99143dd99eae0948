"""`ciuic demo`: a training run with injected faults on this machine."""

import signal
import sys
from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang, exit_on, require_modules
from ciuic.system.installation import TRAINER_MODULES


def demo(
    root: Annotated[Path, typer.Option(help="Directory for the demo's runs and corpus.")] = Path("runs/demo"),
    lang: Lang = "",
) -> None:
    """Watch a tiny run recover from a killed and a frozen rank."""
    from ciuic.messages.language import language
    from ciuic.supervisor.demo.display import Display
    from ciuic.supervisor.demo.scenario import tell_the_story, write_recipe
    from ciuic.supervisor.demo.starter import DemoError

    require_modules(*TRAINER_MODULES)
    with exit_on(RuntimeError, command="demo"):  # an unknown ~user
        root = root.expanduser().resolve()
    # As after Ctrl-C, unwind: the demo's supervisor and job run in sessions of their own.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # not under nohup
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    with exit_on(DemoError, OSError, command="demo"):
        good = tell_the_story(write_recipe(root), root, Display(language(lang)))
    raise typer.Exit(0 if good else 1)
