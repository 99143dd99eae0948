"""`$NAME`, `${NAME}` and `${NAME:-default}` in settings. Pure text substitution: no shell is involved."""

import re
from collections.abc import Mapping

_REFERENCE = re.compile(
    r"\$(?:(?P<bare>[A-Za-z_]\w*)|\{(?P<braced>[A-Za-z_]\w*)(?::-(?P<default>[^{}]*))?\})", re.ASCII
)
_NODE_SPECIFIC = re.compile(r"SLURMD?_.*|TMPDIR|HOSTNAME|CUDA_VISIBLE_DEVICES")


def referenced(text: str) -> list[str]:
    """Names of the variables that the text refers to."""
    return [
        name
        for match in _REFERENCE.finditer(text)
        for name in (match["bare"] or match["braced"], *referenced(match["default"] or ""))
    ]


def undefined(text: str, environment: Mapping[str, str]) -> list[str]:
    """Names that `substitute` cannot replace."""
    return referenced(substitute(text, dict.fromkeys(environment, "-")))


def node_specific(name: str) -> bool:
    """Whether the variable's value on the submitting host says nothing about its value on a compute node."""
    return bool(_NODE_SPECIFIC.fullmatch(name))


def substitute(text: str, environment: Mapping[str, str]) -> str:
    """Replace the references that have a value or a default; leave the others as they are."""

    def value(match: re.Match[str]) -> str:
        name = match["bare"] or match["braced"]
        if match["default"] is not None:
            return environment.get(name) or substitute(match["default"], environment)
        return environment.get(name, match[0])

    return _REFERENCE.sub(value, text)


def assign(assignments: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Evaluate the assignments in order, like consecutive `export NAME=VALUE` lines."""
    known = dict(environment)
    for name, text in assignments.items():
        entries = re.sub(r"(^|:)~(?=/|:|$)", r"\1${HOME}", text).split(":")
        if not known.get(name):  # in a search path, an empty entry would mean the working directory
            entries = [entry for entry in entries if entry not in {f"${name}", f"${{{name}}}"}]
        known[name] = substitute(":".join(entries), known)
    return {name: known[name] for name in assignments}
