"""`ciuic checkpoints`: list and verify a run's checkpoints and their replicas."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.common import Json, NameOrNewest, Where, find, out
from ciuic.messages import text

if TYPE_CHECKING:
    from ciuic.config import RunConfig
    from ciuic.formats.checkpoints.pattern import Match
    from ciuic.formats.layout import RunDir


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
        match = _newest_match(run, config)
        return _newest_line(str(match.path), match.step, lang) if match else ""
    if newest is None:
        unseen = config.job.command and not config.checkpoint.foreign_glob
        return text("resume.none_known_advice", lang) if unseen else ""
    lines = [_newest_line(newest.path, newest.step if newest.step_known else None, lang)]
    if kept := saves.kept_path():
        lines.append(text("resume.protected_copy", lang, path=kept))
    return "\n".join(lines)


def _newest_match(run: "RunDir", config: "RunConfig") -> "Match | None":
    """The match of `checkpoint.foreign_glob` with the highest step, or else the one that was written last."""
    from ciuic.formats.checkpoints.pattern import CheckpointPattern
    from ciuic_hook.shared.saves.protection import stamp

    settings, base = config.checkpoint, Path(config.job.workdir or run.path)
    pattern = CheckpointPattern(settings.foreign_glob, settings.foreign_step, base, run.path)
    written = {match: found[1] for match in pattern.matches() if (found := stamp(str(match.path)))}
    return max(written, key=lambda it: (-1 if it.step is None else it.step, written[it]), default=None)


def _newest_line(path: str, step: int | None, lang: str) -> str:
    if step is None:
        return text("resume.newest_without_step", lang, path=path)
    return text("view.own_checkpoints", lang, step=step, path=path)
