"""Command lines of the form `[OPTIONS] [SBATCH OPTIONS] SCRIPT [ARGUMENTS]`, which mix three programs' options."""

import os
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from typer.core import TyperCommand

from ciuic.cli.options import echo
from ciuic.messages import Message

SBATCH_OPTION = "--sbatch-option"


def is_script(path: Path) -> bool:
    """Whether the file is a batch script and not a recipe. A pipe is a recipe: it can be read only once."""
    from ciuic.config.recipe.text import MAX_BYTES, parse_toml, read_text

    try:
        if not path.is_file():
            return False
        try:
            text = read_text(path)
        except ValueError:
            with path.open("rb") as file:
                text = file.read(MAX_BYTES).decode("utf-8-sig", errors="replace")
    except (OSError, ValueError):
        return False
    try:
        if any(isinstance(value, dict) for value in parse_toml(text).values()):
            return False
    except ValueError:
        if not text.startswith("#!") and re.search(r"(?m)^\s*\[(run|job)\]", text):
            return False  # a recipe with a mistake
    marked = text.lstrip().startswith("#!") or re.search(r"(?m)^\s*#SBATCH\b", text)
    return bool(marked) or path.suffix in {".sh", ".sbatch", ".slurm"}


class ScriptCommand(TyperCommand):
    """A command whose file is a recipe or a batch script."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Sort the words before they are parsed."""
        own = {
            name: not getattr(parameter, "is_flag", False)
            for parameter in self.get_params(ctx)
            for name in parameter.opts
            if name.startswith("--")
        }
        return super().parse_args(ctx, arranged(args, own))


def arranged(words: Sequence[str], own: Mapping[str, bool]) -> list[str]:
    """Our options, sbatch's as values of SBATCH_OPTION, `--`, the script and its arguments. A recipe's words stay.

    `own` tells for each of our options whether it takes a value.
    """
    options: list[str] = []
    index = 0
    while index < len(words) and words[index].startswith("-") and words[index] != "--":
        word = words[index]
        ours = word.partition("=")[0] in own
        length = 2 if (own.get(word) if ours else _sbatch_takes_value(word)) else 1
        options += [part if ours else f"{SBATCH_OPTION}={part}" for part in words[index : index + length]]
        index += length
    closed = words[index : index + 1] == ["--"]
    script, *rest = words[index + closed :] or [""]
    if not is_script(Path(script)):
        # A mistyped script name must not be reported as an unknown option.
        if not script or script.endswith(".toml") or os.path.lexists(script):
            return list(words)
        languages = [f"--lang={value}" for name, value in pairwise(rest) if name == "--lang"]
        return [*options, *languages, "--", script]
    trailing, arguments = ([], rest) if closed else _split_arguments(rest, own)
    return [*options, *trailing, "--", script, *arguments]


def _sbatch_takes_value(word: str) -> bool:
    from ciuic.slurm.sbatch.options import takes_value

    return takes_value(word)


def _split_arguments(words: Sequence[str], own: Mapping[str, bool]) -> tuple[list[str], list[str]]:
    """Our options after the script's name, and the script's arguments.

    A setting and `--dry-run` are always ours. Names that a script may use too, such as `--root`, are ours only if
    the script is given no other option. Nothing after `--` is ours.
    """
    groups: list[tuple[str, Sequence[str]]] = []
    index = 0
    while index < len(words) and words[index] != "--":
        length = 2 if own.get(words[index]) else 1
        group = words[index : index + length]
        name, _, value = "=".join(group).partition("=")
        ours = (
            name in own
            and name not in {"--help", "--follow", "--id", "--node-rank", "--master-addr"}
            and (name != "--set" or _is_setting(value))
        )
        if name in {"--follow", "--id"} and name in own:  # a script may have this option
            echo(Message("run_command.option_passed", option=name), err=True)
        groups.append((name if ours else "", group))
        index += length
    has_options = any(not name and group[0].startswith("-") for name, group in groups)
    options: list[str] = []
    arguments: list[str] = []
    for name, group in groups:
        ambiguous = name in {"--root", "--lang"}
        (options if name and not (ambiguous and has_options) else arguments).extend(group)
        if name == "--root":
            code = "run_command.option_passed" if has_options else "run_command.option_taken"
            echo(Message(code, option=name), err=True)
    # Before any argument, `--` only separates.
    return options, [*arguments, *words[index + (not arguments) :]]


def _is_setting(assignment: str) -> bool:
    """Sections such as `model` are left to the script: they configure the built-in trainer."""
    sections = "run|metadata|job|node|checkpoint|monitor|supervisor|alerts"
    return bool(re.match(rf"\s*({sections})\.[^=]+=", assignment))
