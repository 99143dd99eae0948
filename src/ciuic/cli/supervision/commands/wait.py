"""`ciuic wait`: block until a run has ended."""

import typer

from ciuic.cli.launch.follow import Follow, Interrupts
from ciuic.cli.options import Lang, exit_on
from ciuic.cli.supervision.common import NameOrNewest, Where, find


def wait(run: NameOrNewest = "", root: Where = None, follow: Follow = False, lang: Lang = "") -> None:
    """Wait until a run ends; exit with 0 if it completed.

    The run is supervised meanwhile. Without --follow, Ctrl-C only ends the waiting.
    """
    del lang
    from ciuic.cli.supervision import follow as _follow

    found = find(root, run)
    with exit_on(OSError, command="wait"):
        followed = _follow.from_now(found, Interrupts() if follow else None)
    raise typer.Exit(_follow.follow(followed))
