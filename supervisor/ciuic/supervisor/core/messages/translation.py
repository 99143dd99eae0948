"""Shows a journal's texts in the reader's language. Those of release 0.1.0 have no codes, and go through `legacy`."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any

from ciuic.formats.journal.events import Body, Judged
from ciuic.formats.journal.history import History
from ciuic.messages import Message, code_of, localize
from ciuic.messages.language import current_language
from ciuic.supervisor.core.messages.legacy import reason_in_chinese
from ciuic.supervisor.core.messages.legacy_failures import rebuild

_NO_FAILURES: Mapping[str, str] = MappingProxyType({})


def translate(text: str, lang: str = "", failures: Mapping[str, str] = _NO_FAILURES) -> str:
    """A message or an old reason in `lang`. Text from other programs is unchanged. `failures`: see `failures_of`."""
    return chinese(text, failures) if (lang or current_language()) == "zh" else text


def chinese(reason: str, failures: Mapping[str, str]) -> str:
    """`translate` into Chinese. A message may quote an old reason, as its argument `reason` or as a clause."""
    if isinstance(reason, Message):
        quoted = "parts" if reason.code == "join.clauses" else "reason"
        args = {name: _argument(value, failures, old=name == quoted) for name, value in reason.args.items()}
        return localize(Message.stored(reason, reason.code, args), "zh")
    return reason_in_chinese(reason, failures)


def translate_answer(text: str, lang: str, digest: Mapping[str, str]) -> str:
    """`translate` for the answer to a request. An old one has several lines and embeds the English `digest`."""
    if code_of(text) or lang != "zh":
        return translate(text, lang)
    if english := digest.get("en"):
        text = text.replace(english, digest.get("zh", ""))
    return "\n".join(chinese(line, {}) for line in text.splitlines())


def failures_in_chinese(bodies: Iterable[Body]) -> Mapping[str, str]:
    """The Chinese sentence of each failure recorded without a code, by its English reason."""
    judged = (body for body in bodies if isinstance(body, Judged))
    return {body.reason: rebuild(body) for body in judged if not code_of(body.reason)}


def failures_of(history: History) -> Mapping[str, str]:
    """`failures_in_chinese` for a replayed journal."""
    return failures_in_chinese(item.failure for item in history.generations if item.failure is not None)


def _argument(value: Any, failures: Mapping[str, str], *, old: bool) -> Any:
    if isinstance(value, list):
        return [_argument(item, failures, old=old) for item in value]
    return chinese(value, failures) if code_of(value) or (old and isinstance(value, str)) else value
