"""The receivers in effect: those of a run's [alerts], and those that a variable turns on."""

import os
import re
from collections.abc import Mapping, Sequence

from ciuic.config.sections.alerts import DEFAULTS, Apprise, Receiver
from ciuic.messages.language import current_language

_BETWEEN_URLS = re.compile(r"[\s,;]+(?=[A-Za-z0-9]+://)")


class AppriseUrl(Apprise):
    """One of the URLs in a variable. Each has its own outbox, so that a retry repeats nothing at the others."""

    index: int = 0

    @property
    def name(self) -> str:
        return super().name + (f"#{self.index + 1}" if self.index else "")


def urls(value: str) -> list[str]:
    """Never empty. As in Apprise, a URL may itself contain commas and spaces."""
    return _BETWEEN_URLS.split(value.strip(" \t\r\n,;"))


def set_in(environment: Mapping[str, str]) -> list[Receiver]:
    """The default receivers whose variable is set."""
    return [receiver for receiver in DEFAULTS if environment.get(receiver.key_env, "").strip()]


def in_effect(
    configured: Sequence[Receiver], environment: Mapping[str, str] = os.environ, language: str = ""
) -> tuple[Receiver, ...]:
    """The variables decide if only the default WeCom bot is configured, which is also how no [alerts] is stored."""
    language = language or current_language()
    wecom, chosen = DEFAULTS[0], list(configured)
    if [receiver.name for receiver in configured] == [wecom.name] and (present := set_in(environment)):
        chosen = [
            configured[0] if receiver is wecom else receiver.model_copy(update={"language": language})
            for receiver in present
        ]
    found: list[Receiver] = []
    for receiver in chosen:
        if type(receiver) is Apprise:
            settings = receiver.model_dump()
            settings["language"] = language if receiver.language == "auto" else receiver.language
            count = len(urls(environment.get(receiver.key_env, "")))
            found += [AppriseUrl(**settings, index=index) for index in range(count)]
        else:
            found.append(receiver)
    return tuple(found)
