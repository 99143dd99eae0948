"""Asks a script's own shell about its syntax. Nothing of the script is run."""

import re
import subprocess
from pathlib import PurePath

from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.commands import command_lines

# After these, the shell may never read the rest, or read it otherwise than with -n.
_ENDS_WELL = re.compile(r"(?<!\|\|)(?<!\|\| )\b(?:exit\b(?!\s+[1-9])|exec\s+[^\s<>&\d]|alias\s)")
_LONGEST_COMMAND = 300  # lines


def syntax_error(text: str) -> tuple[str, bool]:
    """The shell's complaint, "" without one, and whether the job would certainly fail of it."""
    words = " ".join(header.interpreter(text)).split()
    shell = next((word for word in words if PurePath(word).name != "env" and word != "-S"), "")
    if (name := PurePath(shell).name) not in {"bash", "dash", "sh"}:
        return "", False
    if not (error := _ask([shell], text)):  # an open here-document takes the rest, with a mere warning
        return _ask([shell], text, warning="here-document"), False
    command = (
        [shell, "-O", "extglob"] if name == "bash" or not _ask([shell, "-O", "extglob"], "") else [shell]
    )
    if not (remaining := _ask(command, text)):  # a file that it reads may set that option too
        return "" if "extglob" in text else error, False
    lines = text.split("\n")
    first = next((number for number, line in command_lines(text) if _ENDS_WELL.search(line)), len(lines))
    ends = range(first, len(lines))[:_LONGEST_COMMAND]
    return remaining, all(_ask(command, "\n".join([*lines[:end], ""])) for end in ends)


def _ask(command: list[str], text: str, *, warning: str = "") -> str:
    """Only the first line: the next one quotes the script, which may hold a secret."""
    try:
        done = subprocess.run([*command, "-n"], input=header.encode(text), capture_output=True, check=False)
    except OSError:  # it may exist on the nodes only
        return ""
    lines = done.stderr.decode(errors="replace").splitlines()
    return next((line for line in lines if done.returncode or (warning and warning in line)), "")
