"""A run's speed as lines of text and a choice of ranks, from the `speed` of its JSON."""

from collections.abc import Mapping
from typing import Any

from ciuic.formats.protocol.speed import PHASES
from ciuic.messages import Message, join

TITLES = ("speed.table", *(f"speed.phase_{phase}" for phase in PHASES))
_ALL_RANKS, _SLOW_RANKS, _OTHER_RANKS = 16, 8, 4
_FIGURES = (
    ("step_s", "speed.step", "seconds"),
    ("samples_per_s", "speed.samples", "count"),
    ("tokens_per_s", "speed.tokens", "count"),
    ("mfu", "speed.mfu", "share"),
)


def figures_line(speed: Mapping[str, Any]) -> str:
    found = [Message(code, **{name: speed[key]}) for key, code, name in _FIGURES if speed[key]]
    return Message("speed.figures", figures=join(found, "comma")) if found else ""


def speed_lines(speed: Mapping[str, Any]) -> list[str]:
    """The figures, the evidence, the next thing to try, what was not measured, and which ranks are left out."""
    lines = [figures_line(speed), speed["reason"], speed["advice"], speed["unmeasured"]]
    if (total := len(speed.get("ranks", ()))) > _ALL_RANKS:
        code = "speed.slow_first" if speed["slow_ranks"] else "speed.first"
        lines.append(Message(code, count=len(shown_ranks(speed)), total=total))
    return list(filter(None, lines))


def shown_ranks(speed: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Every rank while they are few; else the slow ones that wait least, and the first others."""
    ranks, slow = speed.get("ranks", []), set(speed["slow_ranks"])
    if len(ranks) > _ALL_RANKS:
        late = sorted((it for it in ranks if it["rank"] in slow), key=lambda it: it["phases"]["wait"])
        ranks = late[:_SLOW_RANKS] + [it for it in ranks if it["rank"] not in slow][:_OTHER_RANKS]
    return [item | {"slow": item["rank"] in slow} for item in ranks]
