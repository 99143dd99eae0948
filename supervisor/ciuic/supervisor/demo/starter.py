"""The starter recipe of `ciuic init`, and the sample corpus that it shares with the demo."""

import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic.messages import Message, text
from ciuic.system.installation import module_command

CORPUS = "data/stdlib"


class DemoError(Exception):
    """The demo, or the preparation of its corpus, cannot continue."""


def write(path: Path, executor: str, command: Sequence[str]) -> None:
    """Create the recipe, with comments in the user's language. Raises FileExistsError if `path` exists."""
    program = _script_settings(path, command) if command else text("starter.recipe_trainer", corpus=CORPUS)
    length = "" if command else "steps = 100\n"
    content = text("starter.recipe", executor=executor, length=length, program=program).encode()
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("xb") as file:
        file.write(content)


def _script_settings(recipe: Path, command: Sequence[str]) -> str:
    """The command starts in the current directory, as it would in the shell, which would also expand `~`."""
    words = [str(Path.home()) + word[1:] if word.startswith("~/") else word for word in command]
    here, folder = Path.cwd(), recipe.resolve().parent
    workdir = os.path.relpath(here, folder) if folder.is_relative_to(here) else str(here)
    return text(
        "starter.recipe_script",
        command=json.dumps(words, ensure_ascii=False),
        workdir=json.dumps(workdir, ensure_ascii=False),
    )


def prepare_arguments(corpus: Path) -> list[str]:
    """The arguments of `ciuic` that tokenize Python's standard library, which needs no network."""
    return ["trainer", "prepare-data", str(corpus), "--stdlib", "--cap-mb", "8", "--validation", "0.05"]


def run_ciuic(arguments: Sequence[str], environment: Mapping[str, str] = os.environ) -> str:
    """Run a command and return its output. Raises DemoError if it fails."""
    command = module_command("ciuic", *arguments)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        name = " ".join(arguments[:2])
        raise DemoError(
            Message("demo.command_failed", command=name, status=done.returncode, output=done.stderr.strip())
        )
    return done.stdout
