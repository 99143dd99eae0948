"""Format a diagnosis for the terminal."""

import time
from collections.abc import Iterator

from ciuic.messages import Message, catalog, text
from ciuic.messages.compose import bilingual
from ciuic.supervisor.diagnose.run import Outcome
from ciuic.supervisor.diagnose.verdict import Diagnosis

_WIDEST = 200


def told(outcome: Outcome, lang: str) -> Iterator[str]:
    """The lines to print."""
    if outcome.diagnosis is None:
        yield text("diagnose.nothing_readable", lang)
    else:
        yield from _diagnosis(outcome.diagnosis, lang, outcome.written)


def problems(outcome: Outcome, lang: str) -> Iterator[str]:
    """What could not be read."""
    for problem in outcome.problems:
        yield text("diagnose.unreadable", lang, name=problem.name, why=problem.why)


def _no_end(found: Diagnosis, lang: str, written: float | None) -> Iterator[str]:
    yield text("diagnose.no_end", lang)
    if written is not None:
        yield text(
            "diagnose.written", lang, time=time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(written))
        )
    yield text("diagnose.fix", lang, text=bilingual(found.entry.en, found.entry.zh))


def _diagnosis(found: Diagnosis, lang: str, written: float | None) -> Iterator[str]:
    if found.outcome == "unknown":
        yield from _no_end(found, lang, written)
    elif not found.failed:
        yield text("diagnose.no_failure", lang)
    else:
        exact = f"entry_{found.entry.name}"
        cause = (
            Message(f"label.{exact}") if exact in catalog("label") else Message(f"label.cause_{found.cause}")
        )
        yield text("diagnose.cause", lang, cause=cause, cls=found.cause.value, name=found.entry.name)
        yield text("diagnose.where", lang, file=found.file, line=found.line)
        yield from (f"  | {_short(line)}" for line in found.text.splitlines()[:4])
        if found.suspect_rank is not None:
            yield text(f"diagnose.suspect_{found.named}", lang, rank=found.suspect_rank)
        if found.suspect_line:
            own = found.suspect_line
            yield f"  {own.file}:{own.line} | " + _short(own.text.partition("\n")[0])
        if found.blame_node:
            yield text("diagnose.node", lang, node=found.blame_node)
        if found.peer:
            yield text("diagnose.peer", lang, peer=found.peer)
        yield text("diagnose.fix", lang, text=bilingual(found.entry.en, found.entry.zh))
        yield text(f"diagnose.retry_{found.entry.retry}", lang)
    if found.last:
        yield text("diagnose.last_lines", lang)
        yield from (f"  {number:>6} | {_short(line)}" for number, line in found.last)
    if found.ignored:
        yield text("diagnose.ignored", lang)
        for item in found.ignored:
            yield f"  {item.file}:{item.line} {item.name}: " + text(f"diagnose.ignored_{item.why}", lang)


def _short(line: str) -> str:
    return line if len(line) <= _WIDEST else f"{line[:_WIDEST]}…"
