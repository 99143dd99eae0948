"""The output language of the running command."""

import os
from collections.abc import Mapping
from contextvars import ContextVar

LANGUAGES = ("en", "zh")
_CHOSEN: ContextVar[str] = ContextVar("language", default="")


def language(option: str = "", environment: Mapping[str, str] = os.environ) -> str:
    """`--lang`, else CIUIC_LANG, else the locale's; English where nothing says Chinese."""
    for name in ("CIUIC_LANG", "LC_ALL", "LC_MESSAGES", "LANG"):
        option = option or environment.get(name, "")
    return "zh" if option.lower().startswith("zh") else "en"


def current_language() -> str:
    """The language of the command that runs here: its --lang, else as the environment says."""
    return language(_CHOSEN.get())


def set_language(option: str) -> None:
    """What --lang of the command that runs here says; "" leaves it to the environment."""
    _CHOSEN.set(option)
