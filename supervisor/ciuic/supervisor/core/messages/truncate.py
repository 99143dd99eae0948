"""Text that must fit into so many bytes."""

from ciuic.messages import Message, localize
from ciuic.messages.compose import edited
from ciuic.system.masking import mask, strip_escapes


def size(text: str) -> int:
    """The length in UTF-8 bytes."""
    return len(text.encode(errors="replace"))


def cut(text: str, limit: int, note: str | None = None) -> str:
    """At most `limit` bytes, cut between characters and marked with `note`, by default in the alerts' default language."""
    data = text.encode(errors="replace")
    if len(data) <= limit:
        return data.decode()
    note = truncation_note("zh") if note is None else note
    if size(note) >= limit:
        return data[:limit].decode(errors="ignore")
    return data[: limit - size(note)].decode(errors="ignore") + note


def truncation_note(language: str) -> str:
    return localize(Message("phrase.truncated"), language)


def one_line(text: str, limit: int = 300) -> str:
    """One line of at most `limit` bytes, without credentials and control characters. A message keeps its code."""

    def flatten(part: str) -> str:
        if not part.isprintable():
            part = "".join(char if char.isprintable() else " " for char in strip_escapes(part))
        return cut(mask(" ".join(part.split())), limit, " …")

    return edited(text, flatten)


def duration(seconds: float, language: str = "en") -> str:
    """A duration in a fitting unit: 48 s, 12.5 min, 3.1 h, 2.4 days."""
    for unit, code in ((86_400, "phrase.days"), (3600, "phrase.hours"), (60, "phrase.minutes")):
        if seconds >= 2 * unit:
            return localize(Message(code, value=seconds / unit), language)
    return localize(Message("phrase.seconds", value=seconds), language)
