"""Display names, glyphs and styles of run states."""

import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

from ciuic.messages import Message, join, localize, text
from ciuic.messages.compose import ranges
from ciuic.states import Source, VerdictKind
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.condition import URGENT
from ciuic.supervisor.core.model.verdict import HALTED, NOTICES

# Run state → (glyph, style). The style says what the reader should do, not which state it is.
STYLES: Mapping[str, tuple[str, str]] = MappingProxyType(
    {
        "pending": ("○", "dim"),
        "starting": ("◔", "dim"),
        "paused": ("‖", "dim"),
        "running": ("●", "green"),
        "recovering": ("↻", "cyan"),
        "unknown": ("?", "yellow"),
        "failed": ("⚑", "bold magenta"),
        "completed": ("✔", "dim"),
        "cancelled": ("–", "dim"),
    }
)
# Who needs a person first stands first.
ORDER = (
    "failed",
    "unknown",
    "recovering",
    "running",
    "starting",
    "pending",
    "paused",
    "completed",
    "cancelled",
)

UNSAVED = "unsaved"  # training goes on, and none of it is kept: no verdict, and as important as one


def command_name() -> str:
    """How the reader can call us: `ciuic` where it is on PATH, else the path of this environment's."""
    return "ciuic" if shutil.which("ciuic") else str(Path(sys.executable).parent / "ciuic")


def state_label(state: str, lang: str) -> str:
    """Glyph and word of a run's state."""
    known = state if state in STYLES else "unknown"
    name = text(f"state.{known}", lang)
    return f"{STYLES[known][0]} {name}"


def headline(facts: Mapping[str, Any], lang: str) -> tuple[str, str]:
    """What a run is in two words, and their style: its trouble, if it has one that nobody answers yet, else its state."""
    state, trouble = facts["state"], facts.get("trouble")
    if state == "running" and not trouble and needs_attention(facts):
        unsaved = any(item["kind"] == "saves_failing" for item in facts["conditions"])
        return f"◆ {text('view.unsaved' if unsaved else 'state.running', lang)}", "yellow"
    if not trouble or (state != "running" and trouble not in {*HALTED, VerdictKind.STALLED}):
        return state_label(state, lang), state_style(state)
    failed = trouble not in NOTICES | HALTED
    said = localize(label("verdict", trouble), lang)
    return f"{'✖' if failed else '◆'} {said[0].upper()}{said[1:]}", "bold red" if failed else "yellow"


def needs_attention(facts: Mapping[str, Any]) -> bool:
    return any(item["severity"] in URGENT for item in facts.get("conditions", ()))


def beside_reason(facts: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """The conditions. Of one that the run's own reason states, only the advice is left."""
    found = facts.get("conditions", ())
    found = ({**item, "reason": ""} if item["reason"] in facts["reason"] else item for item in found)
    return [item for item in found if item["reason"] or item["advice"]]


def state_style(state: str) -> str:
    return STYLES.get(state, STYLES["unknown"])[1]


def number_ranges(numbers: Iterable[int], limit: int = 12) -> str:
    """`0-3, 7, 9-12`, with at most `limit` ranges."""
    runs = ranges(numbers)
    return ", ".join(runs[:limit]) + (" …" if len(runs) > limit else "")


def signals_line(sources: Sequence[Source], *, saves: bool) -> str:
    """What is monitored of a custom script. `saves`: a checkpoint of it was found."""
    if not sources:
        return Message("signals.line", signals=Message("signals.none_yet"))
    found = [label("source", source.value) for source in sources if source is not Source.PROCESS]
    found += [Message("signals.checkpoints")] if saves else []
    return Message("signals.line", signals=join([*found, label("source", Source.PROCESS.value)]))


def alert_summary(alerts: Mapping[str, Any], lang: str) -> str:
    """The delivery counts, or that alerts are off."""
    if alerts.get("off"):
        return text("view.alerts_off", lang)
    unknown = text("view.unknown", lang)
    counts = unknown if alerts["sent"] is None else text("view.alert_counts", lang, **alerts)
    return localize(join([text("view.alerts", lang), counts], "colon"), lang)
