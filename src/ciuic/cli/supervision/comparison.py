"""The text of `ciuic explain --compare`."""

import re
from collections.abc import Iterator

from rich.text import Text

from ciuic.cli.supervision.tables import Grid, show
from ciuic.formats.protocol.speed import PHASES
from ciuic.messages import localize, text
from ciuic.messages.compose import because
from ciuic.supervisor.view.outputs import Comparison
from ciuic.supervisor.view.speed import figures_line

_SHOWN, _WHOLE = 30, 100  # differences of one kind, and characters of a value
_ARGUMENT = re.compile(r"-[^\s=]+ [^-\s]\S*|\S+")  # an option with its value, or a word


def show_comparison(found: Comparison, lang: str) -> None:
    timed = [it for it in found["runs"] if it["phases"]]
    answer = [found["reason"]]
    for it in timed:
        answer += [because(it["run"], figures_line(it["speed"])), it["speed"]["reason"] or ""]
    rows = [
        [Text(text(f"speed.phase_{name}", lang)), *(Text(f"{1000 * it['phases'][name]:.1f}") for it in timed)]
        for name in PHASES
    ]
    table = Grid(titles=[text("speed.table", lang), *(it["run"] for it in timed)], rows=rows if timed else [])
    show([*(Text(localize(line, lang)) for line in answer), table, *map(Text, _differences(found, lang))])


def _differences(found: Comparison, lang: str) -> Iterator[str]:
    for kind, values in found["differences"].items():
        what = text(f"compare.{kind}", lang)
        if runs := ", ".join(it["run"] for it in found["runs"] if kind in it["unknown"]):
            yield text("compare.unknown", lang, what=what, runs=runs)
        else:
            yield text("compare.differs" if values else "compare.same", lang, what=what)
        for key, pair in list(values.items())[:_SHOWN]:
            own, other = _shortened(pair)
            yield "  " + text("compare.value", lang, key=key, own=own, other=other)
        if len(values) > _SHOWN:
            yield "  " + text("compare.more", lang, count=len(values) - _SHOWN)
    yield text("compare.not_compared", lang)


def _shortened(values: list[str]) -> list[str]:
    """Of long commands, only the arguments that the other one lacks."""
    words = [_ARGUMENT.findall(value) for value in values]
    rest = [[word for word in own if word not in other] for own, other in (words, words[::-1])]
    long = any(rest) and min(map(len, values)) > _WHOLE
    return [" ".join(["…", *part]) for part in rest] if long else values
