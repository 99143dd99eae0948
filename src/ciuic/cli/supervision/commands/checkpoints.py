"""`ciuic checkpoints`: list and verify a run's checkpoints and their replicas."""

import time
from typing import Annotated, Any

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.common import Json, NameOrNewest, Where, find, out
from ciuic.messages import text


def checkpoints(
    run: NameOrNewest = "",
    root: Where = None,
    verify: Annotated[
        bool, typer.Option("--verify", help="Read all files and verify their checksums.")
    ] = False,
    as_json: Json = False,
    lang: Lang = "",
) -> None:
    """List a run's checkpoints and their replicas.

    Shows size, age and, for an invalid one, the reason. --verify also reads the replicas, and exits with 1 if a
    checkpoint is corrupt or a store is unreadable.
    """
    from ciuic.cli.supervision.tables import show_checkpoints, show_unreadable
    from ciuic.messages.language import language
    from ciuic.supervisor.replication.listing import CheckpointsOutput, copy_rows, local_rows

    found = find(root, run)
    now = time.time()
    rows = local_rows(found, deep=verify, now=now)
    copies, unreadable = copy_rows(found, deep=verify, now=now)
    own = "" if rows or as_json else _of_its_own_program(found, language(lang))
    rows += copies
    if as_json:
        out(CheckpointsOutput(version=1, run=found.run_id, checkpoints=rows, unreadable=unreadable))
    else:
        if own:
            typer.echo(own)
        if rows or not own:
            show_checkpoints(rows, language(lang))
        show_unreadable(unreadable, language(lang))
    if verify and (unreadable or any(row["complete"] and not row["valid"] for row in rows)):
        raise typer.Exit(1)


def _of_its_own_program(run: Any, lang: str) -> str:
    """A custom script's newest checkpoint and its protected copy, in sentences; "" when there is none."""
    from ciuic.config import read_resolved
    from ciuic.supervisor.adapters.readers.custom_script import ForeignProgram
    from ciuic.supervisor.adapters.readers.saves import SavesReader
    from ciuic.supervisor.core.detect.non_finite import last_finite
    from ciuic_hook.shared.saves.ledger import Kind

    config, saves = read_resolved(run.config), SavesReader(run)
    saves.refresh(doubted=True)
    newest = saves.checkpoint()
    if newest is not None and any(
        item.kind is Kind.DOUBTED and item.save == newest.stamp for item in saves.entries
    ):
        finite = last_finite(saves.facts((0, 0), finite=True))
        return text("numerics.newest_doubted", lang, path=newest.path, finite=finite)
    if not saves.entries and config.checkpoint.foreign_glob:
        program = ForeignProgram(run.path)
        newest = program.checkpoint(config.checkpoint, (0, 0), written=True, workdir=config.job.workdir)
    if newest is None:
        unseen = config.job.command and not config.checkpoint.foreign_glob
        return text("resume.none_known_advice", lang) if unseen else ""
    lines = [
        text("view.own_checkpoints", lang, step=newest.step, path=newest.path)
        if newest.step_known
        else text("resume.newest_without_step", lang, path=newest.path)
    ]
    if kept := saves.kept_path():
        lines.append(text("resume.protected_copy", lang, path=kept))
    return "\n".join(lines)
