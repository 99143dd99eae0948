"""Expand `~` and variables in the settings that are fixed at submission.

The results are stored in the run directory, so credentials are never expanded. Variables in `job.environment` and
`node.stage` are left for the compute node, and those in a `-c` script for its interpreter.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic.config.variables import node_specific, referenced, substitute, undefined
from ciuic.messages import Message
from ciuic.system.errors import located
from ciuic.system.secrets import is_path, is_secret

_PATHS = frozenset(
    {
        "run.root", "data.path", "data.corpora.path", "deepspeed.config", "model.init_from", "model.hf_config",
        "backup.directory", "checkpoint.foreign_glob", "job.image", "job.mounts", "job.workdir",
    }
)  # fmt: skip
_NAMES = frozenset({"run.name", "job.partition", "job.account", "job.qos"})
_INTERPRETER = re.compile(r"(?:ba|da|z|k|c|tc|fi|a)?sh|python[\d.]*")


def expand(
    recipe: Mapping[str, Any], bases: Sequence[Path], *, context: Mapping[str, Any] | None = None
) -> tuple[dict[str, Any], list[str]]:
    """The recipe with its paths expanded, and problems as `section.key: sentence`.

    `context` is the whole configuration, if `recipe` is only a part of it.
    """
    context = context or recipe
    job = context.get("job")
    job = job if isinstance(job, dict) else {}
    assigned = job.get("environment")
    expander = _Expander(
        bases=bases,
        secrets=frozenset(_secret_names(context)),
        assigned=frozenset(assigned if isinstance(assigned, dict) else ()),
        literal_command=job.get("expand_variables") is False,
        literal_arguments=bool(job.get("workdir")),
    )
    return {name: expander.walk(section, name) for name, section in recipe.items()}, expander.problems


def script_start(command: Sequence[str]) -> int:
    """Index of the script in `bash -c SCRIPT` or `python -c SCRIPT`; the command's length if it has none."""
    interpreter = False
    for index, word in enumerate(command):
        if interpreter and re.fullmatch(r"-[A-Za-z]{0,4}c[A-Za-z]{0,4}", word):
            return index + 1
        if _INTERPRETER.fullmatch(word.rpartition("/")[2]):
            interpreter = True
        elif word == "-m" or word.endswith((".py", ".sh")):  # later options belong to that program
            interpreter = False
    return len(command)


@dataclass(frozen=True, kw_only=True)
class _Expander:
    """Expands the settings of one recipe and collects the problems. It never substitutes a secret."""

    bases: Sequence[Path]
    secrets: frozenset[str]
    assigned: frozenset[str]
    literal_command: bool
    literal_arguments: bool
    problems: list[str] = field(default_factory=list)

    def walk(self, value: Any, where: str) -> Any:
        if isinstance(value, dict):
            return {key: self.walk(inner, f"{where}.{key}") for key, inner in value.items()}
        if isinstance(value, list):
            if where == "job.command" and all(isinstance(word, str) for word in value):
                end = 0 if self.literal_command else 1 if self.literal_arguments else script_start(value)
                return [*map(self._argument, value[:end]), *value[end:]]
            return [self.walk(inner, where) for inner in value]
        if isinstance(value, str) and where in _PATHS | _NAMES:
            return self._setting(value, where)
        return _home(value) if isinstance(value, str) and where == "node.stage" else value

    def _setting(self, text: str, where: str) -> str:
        if where == "job.workdir" and text.startswith("/") and os.path.isdir(text):  # noqa: PTH112 - never raises
            return text
        if "\0" in text:
            self.problems.append(located(where, Message("config.nul_character")))
        # An empty value counts as unset: "$SCRATCH/runs" must not become "/runs".
        values = {name: os.environ[name] for name in referenced(text) if os.environ.get(name)}
        if secret := next(filter(self._is_secret, values), None):
            self.problems.append(located(where, Message("config.credential", name=secret)))
            return text
        if missing := undefined(text, values):
            if not any(map(os.path.exists, (base / text for base in self.bases))):  # "$" in a real name
                self.problems.append(located(where, Message("config.variable_unset", name=missing[0])))
            return text
        return _home(substitute(text, values))

    def _argument(self, word: str) -> str:
        """An argument can be anything, so only the user's name and variables that hold a path are replaced."""
        names = referenced(word)
        if re.search(r"\s", word) and not word.startswith("~/"):
            return word
        if all(map(self._is_location, names)):
            word = substitute(word, os.environ)
        option, equals, value = word.partition("=")
        if value.startswith("~/"):
            return f"{option}{equals}{_home(value)}"
        return _home(word) if "/" in word else word

    def _is_location(self, name: str) -> bool:
        if name not in os.environ or name in self.assigned or node_specific(name) or self._is_secret(name):
            return False
        return name in {"USER", "LOGNAME"} or is_path(os.environ[name])

    def _is_secret(self, name: str) -> bool:
        value = os.environ[name]
        if name in self.secrets or re.search(r"://[^/]*@", value):
            return True
        return value != "/" and not is_path(value) and is_secret(name, value)  # PWD is also a password's name


def _home(text: str) -> str:
    # Path.expanduser would also collapse the slashes of "s3://".
    return text if "\0" in text else os.path.expanduser(text)  # noqa: PTH111


def _secret_names(value: Any) -> Iterator[str]:
    """The variables that settings such as `key_env` name."""
    if isinstance(value, list):
        for inner in value:
            yield from _secret_names(inner)
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield from [inner] if key.endswith("_env") and isinstance(inner, str) else _secret_names(inner)
