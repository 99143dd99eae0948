"""Read TOML and JSON settings files, with limits on size and nesting. Errors are ValueErrors of one sentence."""

import codecs
import contextlib
import json
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

from ciuic.messages import Message, join
from ciuic.system.errors import plainly

MAX_BYTES = 1 << 20
MAX_DEPTH = 32
# UTF-32 first: its little-endian mark starts with that of UTF-16.
_MARKS = {
    (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE): "utf-32",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "utf-16",
}
# tomllib needs quadratic time and memory for a dotted key, so a very long one must not reach it.
_LONG_KEY = re.compile(r"""(?:\.[ \t]*+(?:[\w-]++|"(?>[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){100}""")
_LOOKALIKES = dict(zip("\u201c\u201d\u2018\u2019\u3010\u3011\u3002\u2013\u2212", "\"\"''[].--", strict=True))


class LimitError(ValueError):
    """The input is nested too deeply or holds an absurd number."""


class WrittenFloat(float):
    """A float that keeps its spelling: as the value of an environment variable, 3.10 is not 3.1."""

    def __init__(self, text: str) -> None:
        self.text = text


def read_text(path: Path) -> str:
    """The text of a file in UTF-8, or in UTF-16/32 with a byte order mark. Raises OSError or ValueError."""
    with path.open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise ValueError(Message("config.file_too_large", n=MAX_BYTES >> 20))
    encoding = next((name for marks, name in _MARKS.items() if data.startswith(marks)), "utf-8-sig")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        raise ValueError(Message("config.not_utf8", line=line)) from error
    return re.sub(r"\r\n?", "\n", text)


def file_problem(path: Path, error: Exception) -> str:
    """Why a settings file could not be read or parsed."""
    return (
        Message("config.no_file", path=path.absolute())
        if isinstance(error, FileNotFoundError)
        else plainly(error)
    )


def parse_toml(text: str) -> dict[str, Any]:
    """The TOML document, with `WrittenFloat` for its floats."""
    if _LONG_KEY.search(text):
        raise LimitError(Message("config.too_deep", n=MAX_DEPTH))
    try:
        value = tomllib.loads(text, parse_float=WrittenFloat)
    except RecursionError:
        raise LimitError(Message("config.too_deep", n=MAX_DEPTH)) from None
    except ValueError as error:
        raise ValueError(_toml_problem(text, error)) from error
    check_limits(value)
    return value


def _toml_problem(text: str, error: ValueError) -> str:
    """Before Python 3.14, tomllib gives the position of an error only in its text."""
    why, hint = str(error), ""
    if place := re.search(r" \(at line (\d+), column (\d+)\)\Z", why):
        line, column = map(int, place.groups())
        why = Message("config.at_position", what=why[: place.start()], line=line, column=column)
        hint = _hint(text, line, column)
    elif (what := why.removesuffix(" (at end of document)")) != why:
        why = Message("config.at_end", what=what)
    return join([Message("config.not_toml", why=why), hint])


def parse_json(text: str) -> Any:
    """The JSON document. Comments and trailing commas are allowed, because DeepSpeed reads its file as Hjson."""
    try:
        value = _json_or_hjson(text)
    except RecursionError:
        raise LimitError(Message("config.too_deep", n=MAX_DEPTH)) from None
    check_limits(value)
    return value


def check_limits(value: Any, depth: int = 0) -> None:
    """Raise LimitError if the value is too deep to walk recursively, or an integer too large to compute with."""
    if depth > MAX_DEPTH:
        raise LimitError(Message("config.too_deep", n=MAX_DEPTH))
    if isinstance(value, int) and abs(value) >= 10**30:
        raise LimitError(Message("config.number_too_large"))
    if isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            check_limits(inner, depth + 1)


def _json_or_hjson(text: str) -> Any:
    try:
        return json.loads(text, object_pairs_hook=_object)
    except json.JSONDecodeError as error:
        import hjson  # noqa: PLC0415 - rarely needed, and every command imports this module

        why = Message("config.at_position", what=error.msg, line=error.lineno, column=error.colno)
        hint = _hint(text, error.lineno, error.colno)
        with contextlib.suppress(hjson.HjsonDecodeError, IndexError, OverflowError):
            if value := hjson.loads(text, object_pairs_hook=_unquoted_object):
                return value
        raise ValueError(join([Message("config.not_json", why=why), hint])) from error


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """A JSON object without duplicate keys, of which the parser would silently keep the last."""
    found: dict[str, Any] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(Message("config.duplicate_key", key=key))
        found[key] = value
    return found


def _unquoted_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Hjson makes curly quotes and full-width spaces part of an unquoted key, which would then be ignored."""
    for key, _ in pairs:
        if advice := _replacement(key[:1]):
            raise ValueError(join([Message("config.not_json", why=key[:80]), advice]))
    return _object(pairs)


def _hint(text: str, line: int, column: int) -> str:
    """Name the character of this line that only looks like syntax: the one at the error, else the last before it."""
    before = text.split("\n")[line - 1][:column]
    return next(filter(None, map(_replacement, reversed(before))), "")


def _replacement(char: str) -> str:
    if char.isascii():
        return ""
    name = f"U+{ord(char):04X} ({unicodedata.name(char, '?')})"
    if unicodedata.category(char) == "Cf":
        return Message("config.invisible_character", name=name)
    plain = _LOOKALIKES.get(char) or unicodedata.normalize("NFKC", char)
    return (
        Message("config.lookalike_character", char=char, name=name, plain=repr(plain))
        if plain.isascii()
        else ""
    )
