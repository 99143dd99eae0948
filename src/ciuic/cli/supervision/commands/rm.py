"""`ciuic rm`: remove the directories of ended runs."""

from typing import Annotated

import typer

from ciuic.cli.options import Lang, echo
from ciuic.cli.supervision.common import Where
from ciuic.messages import Message, join, text


def rm(
    runs: Annotated[
        list[str] | None, typer.Argument(metavar="[RUN]…", help="Run IDs, names, suffixes or directories.")
    ] = None,
    root: Where = None,
    ended: Annotated[
        bool, typer.Option("--ended", help="All completed, failed and cancelled runs that hold no model.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the space and remove nothing.")] = False,
    lang: Lang = "",
) -> None:
    """Remove ended runs and show the space that is freed.

    Checkpoints, logs and exports in the run's directory go with it. Files elsewhere are kept. Active runs are refused.
    """
    del lang
    from ciuic.messages.compose import byte_count
    from ciuic.messages.language import current_language
    from ciuic.slurm.location import run_arguments
    from ciuic.supervisor.adapters.runs import NoSuchRunError, find_run, root_of
    from ciuic.supervisor.service.removal import ended_runs, models, remove
    from ciuic.system.errors import plainly

    if bool(runs) == ended:
        raise typer.BadParameter(text("removal.name_or_ended"))
    place, freed, failed = root_of(root), [], False
    for name in dict.fromkeys(runs or [run.run_id for run in ended_runs(place)]):
        try:
            run = place.run(name) if ended else find_run(place, name)
            if (held := ", ".join(models(run))) and ended:
                echo(Message("removal.kept", name=run.run_id, names=held, run=run_arguments(run)))
                continue
            freed.append(remove(run, dry_run=dry_run))
        except (NoSuchRunError, OSError, ValueError) as error:
            typer.echo(f"rm: {plainly(error, current_language())}", err=True)
            failed = True
        else:
            code = "removal.would_remove" if dry_run else "removal.removed"
            said = Message(code, run=run.run_id, size=byte_count(freed[-1]))
            echo(join([said, held and Message("removal.models", names=held)], "comma"))
    if len(freed) > 1 or not (freed or failed):
        echo(Message("removal.total", count=len(freed), size=byte_count(sum(freed))))
    if failed:
        raise typer.Exit(1)
