"""`Message` and its catalog.

The code `detect.node_lost` names the table `[node_lost]` of `catalog/detect.toml`. A table has the `str.format`
templates `en` and `zh`, and optionally `en_one` and `zh_one`, which replace them when `count`, or else `steps`, is 1.
"""

import tomllib
import warnings
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Self

from ciuic.messages.language import current_language

CATALOG = Path(__file__).with_name("catalog")
_JOIN = "join."
_PLAIN = (str, int, float, bool, type(None))
# A stored message may come from another release, and a running process may outlive its catalog.
_UNRENDERABLE = (ArithmeticError, LookupError, OSError, TypeError, ValueError)


class Message(str):
    """English text that keeps its code and arguments, so that it can be compared by code and translated.

    String operations return plain text. To compose messages, pass them as arguments or use `join`.
    `str(error)` of an exception raised with a message returns that message.
    """

    __slots__ = ("args", "code")
    code: str
    args: Mapping[str, Any]

    def __new__(cls, code: str, /, **args: object) -> Self:
        values = {name: _argument(value) for name, value in args.items()}
        return cls.stored(_render_or_warn(code, values, "en"), code, values)

    @classmethod
    def stored(cls, english: str, code: str, args: Mapping[str, Any]) -> Self:
        """A message whose English text was rendered earlier."""
        message = str.__new__(cls, english)
        message.code, message.args = code, args
        return message

    def __str__(self) -> str:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return self.stored, (str.__str__(self), self.code, self.args)


def join(parts: Iterable[object], separator: str = "clauses") -> str:
    """The non-empty parts as one message. `separator` is an entry of `catalog/join.toml`."""
    kept = [text for text in map(str, parts) if text]
    if len(kept) < 2:
        return kept[0] if kept else ""
    return Message(_JOIN + separator, parts=kept)


def code_of(message: object) -> str:
    """The code of a message; empty for plain text."""
    return message.code if isinstance(message, Message) else ""


def localize(message: str, lang: str = "") -> str:
    """A message in `lang`, by default the language of the running command. Plain text is returned unchanged."""
    if not isinstance(message, Message) or (lang or current_language()) != "zh":
        return message
    try:
        return _render(message.code, message.args, "zh")
    except _UNRENDERABLE:
        return message


def text(code: str, lang: str = "", /, **args: object) -> str:
    """Render a code directly, for output whose language is already known."""
    values = {name: _argument(value) for name, value in args.items()}
    return _render_or_warn(code, values, "zh" if (lang or current_language()) == "zh" else "en")


@cache
def catalog(namespace: str) -> Mapping[str, Mapping[str, str]]:
    """The entries of one catalog file, by their code without the namespace."""
    if not namespace.isidentifier():
        raise KeyError(namespace)
    with (CATALOG / f"{namespace}.toml").open("rb") as file:
        return tomllib.load(file)


def _argument(value: object) -> Any:
    """Arguments are stored as JSON: anything but a number or a list becomes text."""
    if type(value) in _PLAIN:
        return value
    if isinstance(value, list | tuple):
        return [_argument(item) for item in value]
    return float(value) if isinstance(value, float) else str(value)


def _render(code: str, args: Mapping[str, Any], lang: str) -> str:
    namespace, _, name = code.partition(".")
    entry = catalog(namespace)[name]
    if code.startswith(_JOIN):
        return entry[lang].join(localize(part, lang) for part in args["parts"])
    count = args.get("count", args.get("steps"))
    template = entry.get(f"{lang}_one", entry[lang]) if count == 1 else entry[lang]
    return template.format_map({name: localize(value, lang) for name, value in args.items()})


def _render_or_warn(code: str, args: Mapping[str, Any], lang: str) -> str:
    """A broken message must not stop the recovery that it describes. Tests treat the warning as an error."""
    try:
        return _render(code, args, lang)
    except _UNRENDERABLE as error:
        warnings.warn(f"cannot render message {code}: {error!r}", RuntimeWarning, stacklevel=3)
        return " ".join([code, *(f"{name}={value}" for name, value in args.items())])
