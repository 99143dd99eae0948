"""What an alert may quote. It leaves the machine, and a program's errors and output may hold its data."""

import re
from functools import lru_cache
from itertools import groupby
from typing import Any

from ciuic.messages import Message
from ciuic.supervisor.diagnose.catalogue import SILENT, Tier, load

_GAP = "…"
# Plain text counts as the program's in arguments of these names, and as a line of its own.
_FREE_TEXT = frozenset(
    {"reason", "error", "line", "output", "what", "why", "text", "title", "failure", "first"}
)
# Except under these codes, where it is a name, or the words of ciuic or Slurm.
_PUBLIC = re.compile(
    r"phrase\.translated|join\.list|alert\.(?:held|slurm_down|submit_failed)|policy\.cannot_submit"
    r"|(?:limits|scheduler|agent|preflight|network|snapshot_server|snapshot_program)\.|event\.node_excluded|detect\.no_signal"
)
_JOINS = ("join.", "phrase.because", "phrase.aside")  # their parts count as the argument that holds them
_NOT_LITERAL = re.compile(r"\\.|\[[^]]*\]|\{[\d,]*\}")  # of a pattern
_RAISED = re.compile(r"(?:^|\brank \d+: )((?:\w+\.)*[A-Z]\w*(?:Error|Exception|Interrupt))(?=:|$)")


def discreet(value: Any, *, free: bool = True) -> Any:
    """A line of an alert, or an argument in it, with each of the program's texts reduced to its excerpt."""
    if isinstance(value, list):
        return [discreet(item, free=free) for item in value]
    if not isinstance(value, Message):
        return _excerpt(value) if free and value and isinstance(value, str) else value
    if value.code.startswith("alert.last_"):
        return ""
    if value.code == "detect.raised":
        error, where = _excerpt(value.args["text"], value.args["type"]), value.args["where"]
        return Message("detect.raised_at", error=error, where=where) if where else error
    public, joins = _PUBLIC.match(value.code), value.code.startswith(_JOINS)
    args = {
        name: discreet(item, free=not public and (free if joins else name in _FREE_TEXT))
        for name, item in value.args.items()
    }
    return value if args == value.args else Message(value.code, **args)


@lru_cache(maxsize=1024)
def _excerpt(text: str, kind: str = "") -> str:
    """The exception's type, and the words that the failure catalogue's matching pattern spells out.

    What a wildcard has matched, a number too, may be data.
    """
    kind = raised[1] if not kind and (raised := _RAISED.search(text)) else kind
    if text == kind:
        return text
    entries = (entry for entry in load().entries if entry.tier not in {*SILENT, Tier.GUESS, Tier.LAST})
    words = [_GAP]
    if found := next(filter(None, (entry.match(text) for entry in entries)), None):
        spelled = set(re.findall(r"\w+", _NOT_LITERAL.sub(" ", found.re.pattern.lower())))
        words = [
            word if word.isascii() and spelled.issuperset(re.findall(r"\w+", word.lower()) or [""]) else _GAP
            for word in found[0].split()
            if word.rstrip(":") not in kind.split(".")
        ] + [_GAP] * (found.end() < len(text))
    quoted = " ".join(word for word, _ in groupby(words))
    return ": ".join(filter(None, [kind, quoted]))
