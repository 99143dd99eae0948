"""Combining and editing messages without losing their codes."""

from collections.abc import Callable, Container, Iterable
from typing import Any

from ciuic.messages.message import Message


def because(what: str, reason: str) -> str:
    """`what: reason`, or only `what` if there is no reason."""
    return Message("phrase.because", what=what, reason=reason) if reason else what


def aside(what: str, reason: str) -> str:
    """`what (reason)`, or only `what` if there is no reason."""
    return Message("phrase.aside", what=what, reason=reason) if reason else what


def ranges(numbers: Iterable[int]) -> list[str]:
    """`0-3`, `7`, `9-12`."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return [str(low) if low == high else f"{low}-{high}" for low, high in runs]


def byte_count(number: int) -> str:
    """`1.2 GB`: three figures are enough to compare checkpoints."""
    value = float(number)
    for unit in ("B", "kB", "MB", "GB"):
        if value < 1000:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1000
    return f"{value:.1f} TB"


def bilingual(en: str, zh: str) -> str:
    """A message from text that is stored in both languages."""
    return Message.stored(en or zh, "phrase.translated", {"text": zh or en})


def public(text: str) -> str:
    """Text that an alert may quote, because it is not the program's."""
    return bilingual(text, text) if text and not isinstance(text, Message) else text


def without(text: str, known: Container[str]) -> str:
    """The message without the reasons that its reader knows already; empty if it is one of them."""
    if text in known:
        return ""
    if not isinstance(text, Message) or not isinstance(quoted := text.args.get("reason"), str):
        return text
    rest = without(quoted, known)
    if rest == quoted:
        return text
    if not rest and text.code in {"phrase.because", "phrase.aside", "policy.stopped"}:
        return str(text.args["what"])
    return Message(text.code, **{**text.args, "reason": rest or Message("phrase.see_above")})


def edited(text: str, edit: Callable[[str], str]) -> str:
    """The text after `edit`. Where that changes a message, its arguments are edited too."""
    result = edit(text)
    if result == text:
        return text
    if not isinstance(text, Message):
        return result
    return Message.stored(result, text.code, {name: _edit(value, edit) for name, value in text.args.items()})


def clip(text: str, limit: int) -> str:
    """The first `limit` characters."""
    return edited(text, lambda part: part[:limit])


def _edit(value: Any, edit: Callable[[str], str]) -> Any:
    if isinstance(value, list):
        return [_edit(item, edit) for item in value]
    return edited(value, edit) if isinstance(value, str) else value
