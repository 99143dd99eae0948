"""Takes the secrets out of a script and its options before they are stored."""

import re
from collections.abc import Mapping, Sequence

from ciuic.slurm.sbatch.options import Option
from ciuic.system.secrets import conceal, concealed_names

_LITERAL = r"([^\s$`]+)"  # not what a later edit computes
_EXPORT_DIRECTIVE = re.compile(r"^(#SBATCH.*--export.*)$", re.MULTILINE)


def conceal_script(text: str, environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """The text with placeholders, and the secrets by name."""
    secrets: dict[str, str] = {}
    parts = _EXPORT_DIRECTIVE.split(text)
    for index, part in enumerate(parts):
        parts[index] = _conceal_items(part.split(",") if index % 2 else [part], environment, secrets)
    return "".join(parts), secrets


def conceal_options(
    options: Sequence[Option], environment: Mapping[str, str]
) -> tuple[tuple[Option, ...], dict[str, str]]:
    """The same for the values of options."""
    secrets: dict[str, str] = {}
    found = tuple(
        Option(item.name, item.value and _conceal_items(item.value.split(","), environment, secrets))
        for item in options
    )
    return found, secrets


def recover_secrets(concealed: str, text: str) -> dict[str, str]:
    """The secrets of those concealed lines that `text`, the user's file, still has exactly once."""
    found: dict[str, str] = {}
    for line in concealed.split("\n"):
        if names := concealed_names(line):
            fixed = re.split("|".join(re.escape(f"{{secret:{name}}}") for name in names), line)
            matches = {
                item.groups() for item in re.finditer(f"(?m)^{_LITERAL.join(map(re.escape, fixed))}$", text)
            }
            if len(matches) == 1:
                found |= dict(zip(names, matches.pop(), strict=True))
    return found


def _conceal_items(texts: Sequence[str], environment: Mapping[str, str], secrets: dict[str, str]) -> str:
    """In `--export=A=1,B=2`, a comma ends a value. Adds to `secrets`."""
    items = []
    for item in texts:
        concealed, more = conceal(item, {**environment, **secrets})
        secrets.update(more)
        items.append(concealed)
    return ",".join(items)
