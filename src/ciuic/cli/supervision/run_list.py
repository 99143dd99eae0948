"""The run list: one line per run, those that need attention first."""

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.padding import Padding
from rich.text import Text

from ciuic.cli.supervision.common import own_supervisor_advice
from ciuic.cli.supervision.tables import (
    Facts,
    Grid,
    alert_notes,
    checkpoint_of,
    lines_of,
    request_lines,
    show,
    step_of,
    watcher,
)
from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import has_own_supervisor, supervisor_root
from ciuic.messages import join, localize, text
from ciuic.states import RunState
from ciuic.supervisor.adapters.leadership import Holder, current_holder
from ciuic.supervisor.core.messages.truncate import duration, one_line
from ciuic.supervisor.view.labels import ORDER, beside_reason, headline, needs_attention

_REASON_BYTES = 2000
_INDENT = 4
_LEAST_NAME = 12


def show_runs(rows: Sequence[Facts], root: Path, holder: Holder | None, lang: str) -> None:
    """On stdout; who watches them, on stderr."""
    console = Console(highlight=False, soft_wrap=False)
    if console.is_terminal and rows:
        console.print(_on_terminal(rows, lang, console.width))
    else:
        show([_plain(rows, lang) if rows else _none(root, lang)])
    notes = Console(stderr=True, highlight=False, soft_wrap=True, markup=False)
    if count := sum(bool(row.get("alerts", {}).get("off")) for row in rows):
        notes.print(text("view.runs_without_alerts", lang, count=count))
    for line in _supervisors(rows, root, holder, lang):
        notes.print(line)


def runs_view(
    rows: Sequence[Facts], root: Path, holder: Holder | None, lang: str, width: int
) -> RenderableType:
    """The same as `show_runs`, for a display that is drawn again and again."""
    shown = _on_terminal(rows, lang, width) if rows else _none(root, lang)
    return Group(*(Text(line, style="dim") for line in _supervisors(rows, root, holder, lang)), shown)


def _supervisors(rows: Sequence[Facts], root: Path, holder: Holder | None, lang: str) -> Iterator[str]:
    """`ciuic supervise` does not manage the runs that have a supervisor of their own."""
    active = [row for row in rows if not RunState(row["state"]).final]
    runs = [RunDir(path=root / row["run"]) for row in active or rows]
    own = [run for run in runs if has_own_supervisor(run)]
    if holder or not own or own != runs:
        yield watcher(root, holder, lang)
    for run in own if active else ():
        if current_holder(supervisor_root(run)) is None:
            yield text("view.run_unwatched", lang, run=run.run_id, advice=own_supervisor_advice(run, lang))


def _none(root: Path, lang: str) -> Text:
    return Text(text("view.no_runs", lang, place=root))


def _plain(rows: Sequence[Facts], lang: str) -> Grid:
    """For pipes and files: everything of a run in its line, its whole name first."""
    cells = [plain_cells(row, lang) for row in _in_order(rows)]
    return Grid(titles=[*_titles(lang), text("view.reason", lang)], rows=cells)


def plain_cells(row: Facts, lang: str) -> list[Text]:
    """All columns of one run, its reason included."""
    return [*_cells(row, row["run"], lang), Text(_why(row, lang))]


def _on_terminal(rows: Sequence[Facts], lang: str, width: int) -> Group:
    """Whole names where they fit, else the shortest beginnings that commands understand."""
    ordered = _in_order(rows)
    names = {row["run"]: row["run"] for row in rows}
    lines = _lines(ordered, names, lang)
    if _beyond(lines, width) > 0:
        names = short_names(tuple(names))
        lines = _lines(ordered, names, lang)
    if (much := _beyond(lines, width)) > 0:
        room = max(_LEAST_NAME, max(map(len, names.values())) - much)
        cut = {run: name if len(name) <= room else f"{name[: room - 1]}…" for run, name in names.items()}
        lines = _lines(ordered, cut, lang)
    shown: list[RenderableType] = [lines[0]]
    for line, row in zip(lines[1:], ordered, strict=True):
        shown.append(line)
        if why := _why(row, lang, known=True):
            shown.append(Padding(Text(why, style="" if _open(row) else "dim"), (0, 0, 0, _INDENT)))
    return Group(*shown)


def _beyond(lines: Sequence[Text], width: int) -> int:
    return max(line.cell_len for line in lines) - width


def _lines(rows: Sequence[Facts], names: Mapping[str, str], lang: str) -> list[Text]:
    return lines_of(Grid(titles=_titles(lang), rows=[_cells(row, names[row["run"]], lang) for row in rows]))


def short_names(names: Sequence[str]) -> dict[str, str]:
    """Run → what it was called, with as much of the rest of its id as tells it from the others."""
    found = {}
    for name in names:
        words = name.split("-")
        begun = ("-".join(words[:count]) for count in range(max(1, len(words) - 2), len(words) + 1))
        others = [other for other in names if other != name]
        found[name] = next(
            (short for short in begun if not any(other.startswith(short) for other in others)), name
        )
    return found


def _in_order(rows: Sequence[Facts]) -> list[Facts]:
    """As the page sorts them: those that need a person first, within a state what has changed last."""

    def place(row: Facts) -> tuple[float, float, str]:
        troubled = _open(row) and row["state"] not in {"failed", "unknown", "recovering"}
        rank = ORDER.index("running") - 0.5 if troubled else float(ORDER.index(row["state"]))
        return rank, -(row.get("since") or 0.0), row["run"]

    return sorted(rows, key=place)


def _open(row: Facts) -> bool:
    """Whether somebody should read why."""
    trouble = row.get("trouble") or (needs_attention(row) and not RunState(row["state"]).final)
    return bool(trouble) or row["state"] in {"failed", "unknown", "recovering"}


def _titles(lang: str) -> list[str]:
    return [text(f"view.{key}", lang) for key in ("run", "state", "since", "step", "left", "checkpoint")]


def _cells(row: Facts, name: str, lang: str) -> list[Text]:
    label, style = headline(row, lang)
    since, left = row.get("since"), row.get("left_s")
    return [
        Text(name, style="dim" if row["state"] in {"completed", "cancelled"} else ""),
        Text(label, style=style),
        Text("-" if since is None else duration(max(0.0, time.time() - since), lang)),
        Text(step_of(row)),
        Text("-" if left is None else duration(left, lang)),
        Text(checkpoint_of(row)),
    ]


def _why(row: Facts, lang: str, *, known: bool = False) -> str:
    """The reason, and what else a person should know. `known`: without what state and step have said already."""
    alerts: Mapping[str, Any] = row.get("alerts", {})
    dull = known and not _open(row) and row["state"] in {"running", "completed", "cancelled"}
    dull = dull and row.get("reason_code") != "request.cancelled_after_failure"
    reason = "" if dull else str(row["reason"])
    said = [
        reason,
        *(item["reason"] for item in beside_reason({**row, "reason": reason}) if item["severity"] != "note"),
        *request_lines(row, lang),
        *alert_notes(alerts, lang),
    ]
    if alerts.get("failed") and not alerts.get("off"):
        said.append(text("view.alerts_undelivered", lang, count=alerts["failed"]))
    return one_line(localize(join(said), lang), _REASON_BYTES)
