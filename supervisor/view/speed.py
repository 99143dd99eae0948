"""A run's speed as lines of text, from the `speed` of its JSON."""

from collections.abc import Mapping
from typing import Any

from contract.messages import Message, join

_FIGURES = (
    ("step_s", "speed.step", "seconds"),
    ("samples_per_s", "speed.samples", "count"),
    ("tokens_per_s", "speed.tokens", "count"),
    ("mfu", "speed.mfu", "share"),
)


def figures_line(speed: Mapping[str, Any]) -> str:
    found = [Message(code, **{name: speed[key]}) for key, code, name in _FIGURES if speed[key]]
    return Message("speed.figures", figures=join(found, "comma")) if found else ""


def speed_lines(speed: Mapping[str, Any]) -> list[str]:
    """The figures, the evidence, the next thing to try, and what was not measured."""
    return list(filter(None, (figures_line(speed), speed["reason"], speed["advice"], speed["unmeasured"])))
