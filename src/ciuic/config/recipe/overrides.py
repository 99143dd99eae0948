"""`--set section.key=value`. The shell has removed the quotes, so the setting's type decides what a value means."""

import json
from pathlib import Path
from typing import Any

from ciuic.config.recipe.expansion import expand
from ciuic.config.recipe.text import LimitError, check_limits, parse_toml
from ciuic.config.recipe.values import coerce, type_at
from ciuic.config.run_config import RunConfig
from ciuic.messages import Message


def parse_override(item: str) -> tuple[list[str], Any]:
    """The names that lead to the setting, and its value: TOML, or else text. Raises ValueError."""
    key, equals, text = (part.strip() for part in item.partition("="))
    names = _names(key)
    if not equals or not names or not all(names):
        raise ValueError(Message("config.override_syntax"))
    kind = type_at(RunConfig, names)
    try:
        value = parse_toml(f"v = {text}")["v"]
    except ValueError as error:
        if isinstance(error, LimitError) and kind is not str:
            raise
        value = text
    check_limits(value, len(names))
    if names[:-1] == ["job", "sbatch"] and isinstance(value, bool):
        return names, value and ""
    if kind is str and not isinstance(value, str | list | dict):
        return names, text
    return names, coerce(value, kind, ".".join(names))


def expand_override(item: str, config: RunConfig) -> tuple[str, list[str]]:
    """The override with `~` and variables expanded as in a recipe, and the problems of that."""
    try:
        names, value = parse_override(item)
    except ValueError:  # reported when it is applied
        return item, []
    where = ".".join(names)
    result, problems = expand({where: value}, [Path.cwd()], context=config.model_dump(mode="json"))
    return (item if result[where] == value else f"{where}={_inline(result[where])}"), problems


def _names(key: str) -> list[str]:
    """The parts of a dotted key; a quoted part may contain dots, as in metadata.labels."ciuic.io/watchdog"."""
    if not {'"', "'"} & set(key):
        return key.split(".", 2 if key.startswith("metadata.labels.") else -1)  # a shell removes the quotes
    names: list[str] = []
    table: Any = parse_toml(f"{key} = 0")
    while isinstance(table, dict) and table:
        name, table = table.popitem()
        names.append(name)
    return names


def _inline(value: Any) -> str:
    """A TOML value on one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_inline(key)} = {_inline(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_inline, value))}]"
    return json.dumps(value, ensure_ascii=False, default=str)
