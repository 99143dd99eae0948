"""`ciuic explain`: a run's timeline, its current state and the next action."""

import shlex
import time
from typing import Annotated

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.common import (
    Json,
    NameOrNewest,
    Where,
    fail,
    out,
    own_supervisor_advice,
    patience,
    read,
    root_option,
    tell_silence,
    unwatched_s,
    view_for,
)

Other = Annotated[
    str | None,
    typer.Option(metavar="OTHER", help="Show what differs from this run in speed, settings, code and nodes."),
]
_SENTENCE_BYTES = 4000


def explain(
    run: NameOrNewest = "", root: Where = None, as_json: Json = False, lang: Lang = "", compare: Other = None
) -> None:
    """Show what happened to a run, why, and what comes next."""
    from ciuic.cli.supervision.comparison import show_comparison
    from ciuic.cli.supervision.tables import condition_lines, progress_line
    from ciuic.messages import Message, localize, text
    from ciuic.messages.language import language
    from ciuic.supervisor.adapters.runs import root_of
    from ciuic.supervisor.core.messages.truncate import one_line
    from ciuic.supervisor.core.model.actions import Wait
    from ciuic.supervisor.view.comparison import comparison_of
    from ciuic.supervisor.view.effective_state import coming
    from ciuic.supervisor.view.labels import command_name
    from ciuic.supervisor.view.outputs import rendered
    from ciuic.supervisor.view.speed import speed_lines
    from ciuic.supervisor.view.status import explain_output, run_row, speed_output
    from ciuic.supervisor.view.summary import next_line, no_action, recommendation, situation
    from ciuic.supervisor.view.timeline import story

    now, slurm, lang = time.time(), patience(), language(lang)
    if compare == "":  # an unset variable must not select the newest run
        fail("ciuic", ValueError(Message("compare.no_other")))
    reading = read(root, run, now, slurm)
    other = read(root, compare, now, slurm) if compare else None
    tell_silence(slurm, lang)
    root = reading.run.path.parent  # the run may have been named by its directory
    view, actions = view_for(reading, now), coming(reading, now)
    events = (*reading.events, *view.unrecorded)
    compared = other and comparison_of([reading, other], [view, view_for(other, now)])
    if as_json:
        out(explain_output(view, story(events, "en"), actions, compared))
        return
    if compared:
        show_comparison(compared, lang)
        return
    facts = rendered(run_row(view), lang)
    what = one_line(next_line(view, actions, lang), _SENTENCE_BYTES)
    what = what or recommendation(view, command_name(), root_option(root)) or no_action(view)
    if any(not isinstance(item, Wait) for item in actions) and unwatched_s(reading, now) is not None:
        place = shlex.quote(str(root_of(root).path))
        own = own_supervisor_advice(reading.run, lang)
        what = own or text("view.once_supervised", lang, what=what, ciuic=command_name(), root=place)
    for line in (
        *story(events, lang),
        progress_line(facts, lang),
        *(localize(line, lang) for line in speed_lines(speed_output(view)) if line != what),
        *(line.plain for line in condition_lines(facts, localize(what, lang))),
        text("view.now", lang, text=one_line(situation(view, lang), _SENTENCE_BYTES)),
        text("view.next", lang, text=what),
    ):
        typer.echo(line)
