"""The lines of the journal: how an event is written down and read.

A line is `{"v":1,"seq":…,"time":…,"epoch":…,"kind":"…", …the fields of the kind}`. Readers skip kinds that
they do not know, and ignore an event of an older epoch that stands after a newer one's: a supervisor that was
stopped, overtaken and woke up (design rule 4).
"""

import json
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import MISSING, asdict, fields
from typing import Any, get_args, get_origin

from ciuic.formats.journal import checks, warnings
from ciuic.formats.journal import events as ev
from ciuic.messages import restore_codes, with_codes
from ciuic.system.masking import sanitize_json

VERSION = 1
_YEAR_9999 = 253_370_764_800  # later times cannot be displayed

# A kind's word is its class name in kebab case, so the names are part of the stored format.
KINDS: Mapping[str, type[ev.Body]] = {
    re.sub(r"\B(?=[A-Z])", "-", kind.__name__).lower(): kind
    for module in (ev, checks, warnings)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, ev.Body) and kind is not ev.Body
}
# Fields that can quote a program. They are sanitized when read too: release 0.1.0 stored them as they came.
_QUOTING = frozenset(
    f"{name}{suffix}"
    for name in (
        "reason",
        "lines",
        "signature",
        "observation",
        "digest",
        "title",
        "text",
        "outcome",
        "changes",
        "fallback",
        "advice",
    )
    for suffix in ("", "_args")
)
_WORDS = {kind: word for word, kind in KINDS.items()}


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and abs(value) <= sys.float_info.max


def _check_for(kind: Any) -> Callable[[Any], bool]:
    """Whether a JSON value can stand in a field of this type."""
    if get_origin(kind) is tuple:
        item = _check_for(get_args(kind)[0])
        return lambda value: isinstance(value, list) and all(map(item, value))
    if get_origin(kind) is Mapping:
        item = _check_for(get_args(kind)[1])
        return lambda value: isinstance(value, dict) and all(map(item, value.values()))
    if kind is str:
        return lambda value: isinstance(value, str)
    return _is_number if kind in {int, float, bool} else lambda _: True


def _names(kind: Any) -> tuple[Mapping[str, Callable[[Any], bool]], frozenset[str]]:
    """All its fields with their checks, and those without a default."""
    bare = (item for item in fields(kind) if item.default is MISSING and item.default_factory is MISSING)
    return {item.name: _check_for(item.type) for item in fields(kind)}, frozenset(item.name for item in bare)


_FIELDS = {kind: _names(kind) for kind in KINDS.values()}


def encode(event: ev.Event) -> bytes:
    """One line of the journal."""
    value = {
        "v": VERSION,
        "seq": event.seq,
        "time": round(event.time, 3),
        "epoch": event.epoch,
        "kind": _WORDS[type(event.body)],
        **_sanitized(with_codes(asdict(event.body))),
    }
    if not event.body.happened_at:
        del value["happened_at"]
    return json.dumps(value, ensure_ascii=False, allow_nan=False).encode(errors="replace") + b"\n"


def decode(line: bytes) -> ev.Event | None:
    """The event in this line; None for a kind that this version does not know.

    A field of the wrong type counts as missing.

    Raises:
        ValueError: the line is not an event.
    """
    try:
        return _event(json.loads(line))
    except (OverflowError, RecursionError) as error:
        raise ValueError(str(error)) from error


def _event(value: Any) -> ev.Event | None:
    if not isinstance(value, dict) or not isinstance(value.get("kind"), str):
        raise ValueError("not a journal event")  # noqa: TRY004
    kind = KINDS.get(value["kind"])
    if kind is None:
        return None
    known, needed = _FIELDS[kind]
    found = {
        name: _tuples(item)
        for name, item in restore_codes(_sanitized(value)).items()
        if name in known and known[name](item)
    }
    if missing := needed - found.keys():
        raise ValueError(f"{value['kind']}: {', '.join(sorted(missing))} missing")
    if not 0 <= (time := float(value["time"])) < _YEAR_9999:
        raise ValueError(f"{value['kind']}: {time} is not a time")
    if not 0 <= found.get("happened_at", 0) <= time:
        del found["happened_at"]
    return ev.Event(seq=int(value["seq"]), time=time, epoch=int(value["epoch"]), body=kind(**found))


def _sanitized(value: dict[str, Any]) -> dict[str, Any]:
    return value | {name: sanitize_json(value[name]) for name in _QUOTING.intersection(value)}


def _tuples(value: Any) -> Any:
    """JSON has lists; our bodies hold tuples. Mappings stay as they are."""
    return tuple(_tuples(item) for item in value) if isinstance(value, list) else value
