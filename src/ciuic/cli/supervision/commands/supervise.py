"""`ciuic supervise`: the daemon."""

from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang, exit_on
from ciuic.cli.supervision.common import Where, fail
from ciuic.messages import Message
from ciuic.messages.language import language

_COMMAND_S = 30.0  # a person's command that does its work alone is waited for so long


def supervise(  # noqa: PLR0913, PLR0917 - each is an option of the command
    root: Where = None,
    once: Annotated[
        bool, typer.Option("--once", help="Poll every run once, take the due actions and exit.")
    ] = False,
    until_done: Annotated[
        bool,
        typer.Option("--until-done", help="Exit when all runs have ended, with code 0 even if one failed."),
    ] = False,
    takeover: Annotated[
        bool, typer.Option("--takeover", help="Take over from a supervisor on a host that cannot be reached.")
    ] = False,
    ping_every: Annotated[
        float, typer.Option("--ping-every", min=1, help="Seconds between two calls of CIUIC_PING_URL.")
    ] = 60.0,
    metrics_port: Annotated[
        int,
        typer.Option(
            "--metrics-port",
            envvar="CIUIC_METRICS_PORT",
            min=0,
            max=65_535,
            help="Serve /metrics for Prometheus at 127.0.0.1 and this port; 0 disables it.",
        ),
    ] = 0,
    page_port: Annotated[
        int,
        typer.Option(
            "--page-port",
            envvar="CIUIC_PAGE_PORT",
            min=0,
            max=65_535,
            help="Serve the dashboard at this port; 0 disables it.",
        ),
    ] = 0,
    page_host: Annotated[
        str, typer.Option("--page-host", envvar="CIUIC_PAGE_HOST", help="Listen address of the dashboard.")
    ] = "127.0.0.1",
    lang: Lang = "",
    log: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Log to this file instead of stderr; at 5 MB it becomes FILE.1."),
    ] = None,
) -> None:
    """Monitor runs, restart failed ones and send alerts. Jobs keep running when it exits."""
    import os

    from ciuic.supervisor.adapters.leadership import RefusedError, take, take_or_defer
    from ciuic.supervisor.adapters.runs import root_of
    from ciuic.supervisor.dashboard.auth import TOKEN, page_place
    from ciuic.supervisor.service.daemon import Daemon, Options
    from ciuic.supervisor.service.log import line_log
    from ciuic.supervisor.service.systemd import credentials
    from ciuic.system.machine import wrappers

    say = line_log(language(lang), log)
    place = root_of(root)
    if not place.path.is_dir():
        # Not made here: a mistyped root would be watched for ever while the runs elsewhere are not.
        fail("supervise", ValueError(Message("command.root_missing", path=place.path)))
    with exit_on(RefusedError, OSError, ValueError, command="supervise"):
        os.environ.update(credentials(os.environ))
        page = page_place(page_host, page_port, os.environ, place)
        leadership = take_or_defer(
            place, lambda: take(place, takeover=takeover, patience_s=_COMMAND_S, say=say), say
        )
    options = Options(
        once=once, until_done=until_done, ping_s=ping_every, metrics_port=metrics_port, page=page
    )
    try:
        daemon = Daemon(place, leadership, options, say)
    except OSError as error:
        leadership.release()
        fail("supervise", error)
    # A file, the stream of the log, and a container's output are kept where others may read them.
    to_program = Path("/dev/stdout").is_fifo() and not os.path.sameopenfile(1, 2) and wrappers() is None
    if page and page.source != TOKEN and ((to_stdout := to_program or os.isatty(1)) or os.isatty(2)):
        typer.echo(f"{page.url}?token={page.token}", err=not to_stdout)
    raise typer.Exit(daemon.run())
