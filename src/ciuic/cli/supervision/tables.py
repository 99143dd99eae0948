"""Tables for people: rich on a terminal, plain columns elsewhere."""

import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from ciuic.cli.supervision.sparkline import Trend, sparkline
from ciuic.messages import Message, join, localize, restore_codes, text
from ciuic.messages.compose import aside, because, byte_count
from ciuic.states import Phase, Source
from ciuic.supervisor.adapters.leadership import Holder
from ciuic.supervisor.core.messages import snapshots
from ciuic.supervisor.core.messages.events import user
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.snapshots import restart_kind
from ciuic.supervisor.core.messages.truncate import duration, one_line
from ciuic.supervisor.view.labels import (
    alert_summary,
    beside_reason,
    command_name,
    headline,
    number_ranges,
    signals_line,
)
from ciuic.supervisor.view.speed import TITLES, shown_ranks, speed_lines

Facts = Mapping[str, Any]
_FEW_RANKS = 16
_LINE_BYTES = 2000
_STYLES = {"critical": "bold red", "warning": "red", "info": "yellow", "note": "yellow"}


@dataclass(frozen=True, kw_only=True)
class Grid:
    """Titles and rows: a table on a terminal, plain columns elsewhere."""

    titles: Sequence[str]
    rows: Sequence[Sequence[Text]]


Part = Text | Grid


def show_run(
    facts: Facts, trend: Trend | None, lang: str, unwatched_s: float | None, advice: str = ""
) -> None:
    """One run: its line, what a person can do, its curve, its attempts, its ranks."""
    show(_run(facts, trend, lang, unwatched_s, advice))


def run_view(
    facts: Facts, trend: Trend | None, lang: str, unwatched_s: float | None, advice: str = ""
) -> Group:
    """The same as `show_run`, for a display that is drawn again and again."""
    return _group(_run(facts, trend, lang, unwatched_s, advice))


def watcher(root: Path, holder: Holder | None, lang: str) -> str:
    if holder:
        return text("view.watching", lang, pid=holder.pid, host=holder.host, since=_moment(holder.since))
    return text("view.unwatched", lang, place=root, ciuic=command_name(), quoted=shlex.quote(str(root)))


def _run(facts: Facts, trend: Trend | None, lang: str, unwatched_s: float | None, advice: str) -> list[Part]:
    parts: list[Part] = [
        Text(f"{facts['run']}  ") + Text(*headline(facts, lang)) + Text(_since(facts, lang), style="dim"),
        *_stale(unwatched_s, lang),
        Text(f"{text('view.reason', lang)}{_colon(lang)}{facts['reason']}"),
    ]
    if advice:
        parts += [Text(line, style="bold") for line in text("view.next", lang, text=advice).splitlines()]
    parts.append(Text(progress_line(facts, lang)))
    parts += map(Text, _custom_script_lines(facts, lang))
    parts += map(Text, _snapshot_lines(facts, lang))
    parts += condition_lines(facts, localize(advice, lang))
    parts += [Text(line, style="yellow") for line in request_lines(facts, lang)]
    parts += _trend(trend, lang)
    parts += _speed(facts["speed"], lang)
    for copy in facts["copies"]:
        parts.append(Text(_copy_line(copy, lang), style="yellow" if copy["trouble"] else ""))
    alerts = facts["alerts"]
    parts.append(Text(alert_summary(alerts, lang)))
    parts += [Text(line, style="yellow") for line in alert_notes(alerts, lang)]
    if alerts.get("problem") and not alerts.get("off"):
        parts.append(Text(text("view.no_alerts", lang, why=alerts["problem"]), style="yellow"))
    titles = [text(f"view.{key}", lang) for key in ("attempt", "job", "nodes", "generations", "reason")]
    rows = [_attempt_cells(item, facts["reason"]) for item in facts["attempts"]]
    parts.append(Grid(titles=titles, rows=rows))
    parts.append(_ranks(facts["ranks"], lang))
    return parts


def _colon(lang: str) -> str:
    return text("view.colon", lang)


def _since(facts: Facts, lang: str) -> str:
    """How long it has been in this state, and since when."""
    if facts["since"] is None:
        return ""
    age = duration(max(0.0, time.time() - facts["since"]), lang)
    return "  " + text("view.since_when", lang, age=age, at=_moment(facts["since"]))


def progress_line(facts: Facts, lang: str) -> str:
    """Step, remaining time, newest checkpoint and effective training time."""
    left, ettr = facts["left_s"], facts.get("ettr")
    found = {
        "view.step": step_of(facts),
        "view.loss": None if (loss := facts.get("counted_loss")) is None else f"{loss:.4f}",
        "view.left": None if left is None else duration(left, lang),
        "view.checkpoint": checkpoint_of(facts),
        "view.effective": text("view.unknown", lang) if ettr is None else f"{ettr:.2%}",
    }
    return "   ".join(f"{text(code, lang)}{_colon(lang)}{value}" for code, value in found.items() if value)


def _custom_script_lines(facts: Facts, lang: str) -> list[str]:
    """Which progress signals a custom script gives, and how it resumes."""
    if not facts.get("custom_script"):
        return []
    otherwise = label("withoutresume", facts["without_resume"]) if facts["without_resume"] else ""
    how = join([label("resume", facts["resume"] or ""), otherwise])
    signals = signals_line(facts["signals"], saves=bool(facts["newest_checkpoint"]))
    # Signals without a step number leave no trace after a normal exit.
    unknown = facts["state"] == "completed" and facts["signals"] == [Source.PROCESS]
    return [*(() if unknown else (localize(signals, lang),)), text("signals.resume", lang, how=how)]


def _snapshot_lines(facts: Facts, lang: str) -> list[str]:
    """The newest snapshot, and where the run resumed from."""
    lines, held = [], facts.get("snapshots")
    if held and held["step"] is not None:
        lines.append(text("recovery.newest", lang, step=held["step"], size=byte_count(held["bytes"])))
    if found := facts.get("resumed"):
        check = restore_codes(found.get("check", {})).get("reason", "")
        said = snapshots.resumed(
            found["step"], found["tier"], found["fallback"], found["restored_from"], check
        )
        kind = restart_kind(found.get("warm", False), found.get("cold"))
        lines += [localize(line, lang) for line in (said, kind) if line]
    elif facts.get("custom_script"):  # it may not report the step that it resumes from
        newest = (item for attempt in facts["attempts"][-1:] for item in attempt["generations"][-1:])
        kinds = (restart_kind(item.get("warm", False), item.get("cold")) for item in newest)
        lines += [localize(kind, lang) for kind in kinds if kind]
    return lines


def condition_lines(facts: Facts, known: str = "") -> list[Text]:
    """Each condition, and below it its advice unless that is the `known` one."""
    lines = []
    for item in beside_reason(facts):
        if item["reason"]:
            lines.append(Text(one_line(item["reason"], _LINE_BYTES), style=_STYLES[item["severity"]]))
        if item["advice"] and not (known and known in item["advice"]):
            lines += [
                Text(f"  {one_line(line, _LINE_BYTES)}", style="dim") for line in item["advice"].splitlines()
            ]
    return lines


def request_lines(facts: Facts, lang: str) -> list[str]:
    """What people have asked for and is not done yet."""
    return [
        text("view.request_open", lang, what=label("request", item["kind"]), by=user(item["by"]))
        for item in facts.get("requests", ())
    ]


def _stale(unwatched_s: float | None, lang: str) -> list[Text]:
    if unwatched_s is None:
        return []
    return [Text(text("view.stale", lang, age=duration(unwatched_s, lang)), style="yellow")]


def _trend(trend: Trend | None, lang: str) -> list[Part]:
    """Loss and throughput of the newest steps as bars, with their newest values."""
    if trend is None:
        return []
    over = text("view.over_steps", lang, first=trend.first, last=trend.last)
    found = (
        (text("view.loss", lang), trend.loss, ".4f", trend.loss_nan),
        (text("view.tokens_per_s", lang), trend.tokens_per_s, ",.0f", False),
    )
    return [
        Text(f"{title}{_colon(lang)}")
        + Text(sparkline(values), style="cyan")
        + Text(f" {'NaN' if nan else format(values[-1], shape)}  {over}")
        for title, values, shape, nan in found
        if values or nan
    ]


def _speed(speed: Facts, lang: str) -> list[Part]:
    lines = [Text(localize(line, lang)) for line in speed_lines(speed)]
    rows = [
        [
            Text(f"rank {item['rank']}", style="red" if item["slow"] else ""),
            *(_plain(f"{1000 * spent_s:.1f}") for spent_s in item["phases"].values()),
        ]
        for item in shown_ranks(speed)
    ]
    titles = [text(code, lang) for code in TITLES]
    return [*lines[:1], *(Text("  ") + line for line in lines[1:]), Grid(titles=titles, rows=rows)]


def _ranks(ranks: Sequence[Facts], lang: str) -> Grid:
    """Every rank while they are few; else how many stand where, the fewest first: they are the odd ones."""
    if len(ranks) <= _FEW_RANKS:
        titles = [text(f"view.{key}", lang) for key in ("rank", "node", "phase", "step")]
        rows = [
            [
                _plain(item["rank"]),
                _plain(item["node"]),
                _phase(item["phase"], lang),
                _step(item["phase"], item["step"]),
            ]
            for item in ranks
        ]
        return Grid(titles=titles, rows=rows)
    groups: dict[tuple[str, int], list[int]] = {}
    for item in ranks:
        groups.setdefault((item["phase"], item["step"]), []).append(item["rank"])
    titles = [text(f"view.{key}", lang) for key in ("phase", "step", "count", "rank")]
    return Grid(
        titles=titles,
        rows=[
            [
                _phase(phase, lang),
                _step(phase, step),
                _plain(len(found)),
                _plain(number_ranges(found)),
            ]
            for (phase, step), found in sorted(groups.items(), key=lambda pair: len(pair[1]))
        ],
    )


def _phase(phase: str, lang: str) -> Text:
    return _plain("-" if phase == Phase.UNKNOWN.word else localize(label("phase", phase), lang))


def _step(phase: str, step: int) -> Text:
    """A rank that has reported nothing has no step."""
    return _plain("-" if phase == Phase.UNKNOWN.word and not step else step)


def _copy_line(copy: Facts, lang: str) -> str:
    """One place: what is there, and why it is not more."""
    step = "-" if copy["step"] is None else copy["step"]
    line = text("view.copy", lang, kind=label("replica", copy["kind"]), step=step, where=copy["where"])
    if copy["behind_s"]:
        line = join([line, Message("view.copy_behind", age=duration(copy["behind_s"], lang))])
    if copy["sending"]:
        sent, of = (copy["sending"][key] / 1e6 for key in ("bytes", "of"))
        line = aside(line, f"{sent:.0f}/{of:.0f} MB")
    if copy["trouble"]:
        line = join([line, because(label("trouble", copy["trouble"]), copy["reason"])])
    return localize(line, lang)


def show_checkpoints(rows: Sequence[Facts], lang: str) -> None:
    """What is there, newest first."""
    if not rows:
        show([Text(text("view.no_checkpoints", lang))])
        return
    titles = [
        text(f"view.{key}", lang)
        for key in ("where", "step", "attempt", "size", "age", "val_loss", "valid", "reason")
    ]
    cells = [
        [
            Text(text(f"view.{row['where']}", lang)),
            Text(str(row["step"])),
            Text(f"{row['attempt']}.{row['generation']}"),
            Text("" if row.get("bytes") is None else byte_count(row["bytes"])),
            Text("" if row.get("age_s") is None else duration(row["age_s"], lang)),
            Text("" if row.get("val_loss") is None else f"{row['val_loss']:.4f}"),
            Text("✔" if row["valid"] else "✘", style="green" if row["valid"] else "red"),
            Text(
                localize(row["reason"], lang)
                or (text("recovery.from_a_snapshot", lang) if row.get("from_snapshot") else "")
            ),
        ]
        for row in rows
    ]
    show([Grid(titles=titles, rows=cells)])


def show_unreadable(places: Sequence[Facts], lang: str) -> None:
    """Places whose copies could not be listed, and why."""
    for place in places:
        why = because(label("trouble", place["trouble"]), localize(place["reason"], lang))
        line = text("view.unreadable", lang, where=label("replica", place["where"]), why=why)
        show([Text(line, style="yellow")])


def alert_notes(alerts: Facts, lang: str) -> list[str]:
    """Who knows of the incident, who silenced the run."""
    found = []
    if known := alerts.get("acknowledged"):
        found.append(text("view.acknowledged", lang, by=known["by"], at=_moment(known["at"])))
    if quiet := alerts.get("silenced"):
        found.append(text("view.silenced", lang, by=quiet["by"], until=_moment(quiet["until"])))
    if waits := alerts.get("held_back"):
        wait = duration(max(0.0, waits["until"] - time.time()), lang)
        found.append(text("view.held_back", lang, why=waits["reason"], wait=wait))
    return found


def _moment(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def _attempt_cells(item: Facts, known: str) -> list[Text]:
    """`known`: the run's reason, which is not said again."""
    generations = item["generations"]
    reason = str(generations[-1].get("reason") or "") if generations else ""
    reason = "" if reason in known else reason
    cells = [item["number"], item["job_id"], ",".join(item["nodes"]), len(generations), reason]
    return [_plain(cell) for cell in cells]


def _plain(value: object) -> Text:
    return Text("" if value is None else str(value))


def step_of(facts: Facts) -> str:
    step, target = facts.get("step"), facts.get("target_step")
    shown = "-" if step is None or step < 0 else str(step)
    return f"{shown}/{target}" if target else shown


def checkpoint_of(facts: Facts) -> str:
    newest = facts.get("newest_checkpoint")
    if not newest:
        return "-"
    return str(newest["step"]) if newest.get("step_known", True) else Path(newest["path"]).name


def show(parts: Sequence[Part]) -> None:
    """On stdout: tables on a terminal, plain columns elsewhere."""
    console = Console(highlight=False, soft_wrap=not sys.stdout.isatty())
    for part in parts:
        if isinstance(part, Text):
            console.print(_flat(part))
        elif part.rows and console.is_terminal:
            console.print(_rich(part))
        elif part.rows:
            for line in lines_of(part):
                console.print(line)


def _group(parts: Sequence[Part]) -> Group:
    return Group(*(_flat(part) if isinstance(part, Text) else _rich(part) for part in parts))


def _flat(part: Text) -> Text:
    """One printable line: errors from sbatch and exceptions may be long, with line breaks or undecodable bytes."""
    fits = len(part.plain) <= _LINE_BYTES and part.plain.isprintable()
    return part if fits else Text(one_line(part.plain, _LINE_BYTES), style=part.style)


def _rich(grid: Grid) -> Table:
    table = Table(*grid.titles, box=None, header_style="bold", pad_edge=False)
    for row in grid.rows:
        table.add_row(*map(_flat, row))
    return table


def lines_of(grid: Grid) -> list[Text]:
    """The titles and each row as one line, its cells as wide as the widest of their column."""
    cells = [
        [Text(title, style="bold") for title in grid.titles],
        *([_flat(cell) for cell in row] for row in grid.rows),
    ]
    widths = [max(cell.cell_len for cell in column) for column in zip(*cells, strict=True)]
    lines = []
    for row in cells:
        line = Text()
        for cell, width in zip(row, widths, strict=True):
            line.append_text(cell).append(" " * (width - cell.cell_len + 2))
        line.rstrip()
        lines.append(line)
    return lines
