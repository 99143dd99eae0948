"""`ciuic replay`: the decisions over a recorded journal."""

from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang, exit_on
from ciuic.cli.supervision.common import Json, out
from ciuic.messages import Message, text
from ciuic.messages.language import language


def replay(
    journal: Annotated[Path, typer.Argument(metavar="JOURNAL", help="journal.jsonl, or its run directory.")],
    as_json: Json = False,
    lang: Lang = "",
) -> None:
    """Replay failure detection on a recorded journal. Exits with 1 if a verdict differs."""
    from ciuic.config import RunConfig, read_resolved
    from ciuic.formats.journal.file import JournalReader
    from ciuic.supervisor.core.messages.labels import label
    from ciuic.supervisor.view.outputs import ReplayOutput
    from ciuic.supervisor.view.replay import replay as judge_again

    lang = language(lang)
    path = journal / "journal.jsonl" if journal.is_dir() else journal
    with exit_on(OSError, ValueError, command="replay"):
        if not path.exists():
            raise ValueError(Message("command.no_journal", path=path))
        recipe = path.with_name("run.toml")
        config = read_resolved(recipe) if recipe.exists() else RunConfig()
        reader = JournalReader(path)
        if not (events := reader.new()):
            problem = reader.problems[0] if reader.problems else Message("command.journal_empty")
            raise ValueError(Message("command.not_a_journal", path=path, problem=problem))
    found = judge_again(events, config)
    if as_json:
        out(ReplayOutput(version=1, verdicts=[item.facts() for item in found]))
    else:
        for item in found:
            code = "command.replay_same" if item.same else "command.replay_different"
            verdict = label("verdict", item.recorded.verdict)
            typer.echo(text(code, lang, verdict=verdict, reason=item.recorded.reason))
            if not item.same:
                verdict = label("verdict", item.again.kind)
                typer.echo(text("command.replay_now", lang, verdict=verdict, reason=item.again.reason))
        typer.echo(text("command.replayed", lang, count=len(found), same=sum(item.same for item in found)))
    raise typer.Exit(0 if all(item.same for item in found) else 1)
