"""What a command line, a script or a configuration file refers to, by its text alone. Pure, and linear in the text.

Nothing is parsed strictly or executed: a word counts if it turns out to name a file.
"""

import re
from collections.abc import Iterable, Iterator, MutableMapping
from dataclasses import dataclass

_WORD = re.compile(r"""(>+)|"([^"\n]{1,500})"|'([^'\n]{1,500})'|([^\s"';|&<>(),=\[\]`\\]+)""")
_SEPARATORS = re.compile(r"""[\s"';|&<>(),=\[\]]""")
_COMMENT = re.compile(r"(?:^|(?<=\s))#(?!SBATCH).*")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?[-=]([^{}]*))?\})")
_ASSIGNMENT = re.compile(r"""(?:^|(?<=[\s;]))([A-Za-z_]\w*)=("[^"\n]*"|'[^'\n]*'|[^\s;]*)""")
_OWN_DIRECTORY = re.compile(
    r"""\$\(dirname [^()\n]{0,40}(?:\([^()\n]{0,60}\)"?)?\)|\$\{(?:0|BASH_SOURCE\S{0,3})%/\*\}"""
)
_AS_ABSOLUTE = re.compile(r"""\$\( ?(?:cd|realpath|readlink -f) (?:-- )?"?([^\s"()]+)"?[^()\n]{0,60}\)""")
_QUOTED_PREFIX = re.compile(r'(?<![^\s=])"([^"\n]{1,500})"(/[\w./-]+)')  # "$HERE"/train.py
_LONGEST = 4096
_OUTPUT = re.compile(
    r"o|out(put)?s?(file|dir|path)?|logs?(file|dir)?|logging|saved?|results?|metrics?|reports?|stats|status|summary|history"
    r"|progress|state|ckpts?|checkpoints?|resume|cache|dump|export|write|tee|touch|rm|wandb|runs|db|backups?|preds|predictions"
)
_CONFIG = re.compile(r"conf(ig)?s?(file|dir|path)?|configuration|cfg|settings|hparams|flagfile|recipe")


@dataclass(frozen=True)
class Word:
    """`after`: the word before it, such as an option, a key, a command or `>`."""

    text: str
    after: str = ""


def names_output(name: str) -> bool:
    """Whether an option, a key or a file name suggests something that the job writes."""
    parts = re.findall(r"[a-z]+", name.lower())
    return any(map(_OUTPUT.fullmatch, parts)) and not names_config(name)


def names_config(name: str) -> bool:
    """Whether an option, a key or a file name suggests configuration that is read: `--log_config`, not `--save_config`."""
    parts = re.findall(r"[a-z]+", name.lower())
    return any(map(_CONFIG.fullmatch, parts)) and parts[0] not in {
        "save",
        "dump",
        "write",
        "export",
        "out",
        "output",
    }


def of_arguments(arguments: Iterable[str]) -> Iterator[Word]:
    """Each argument as a whole, and the words within `--config=a.yaml` or the text of `bash -c`."""
    after = ""
    for argument in arguments:
        yield Word(argument, after)
        if _SEPARATORS.search(argument):
            yield from of_text(argument, after)
        after = argument


def of_text(text: str, after: str = "") -> Iterator[Word]:
    for redirection, double, single, bare in _WORD.findall(text):
        word = redirection or double or single or bare
        if word != ":":
            yield Word(word, after)
            if not redirection and _SEPARATORS.search(word):
                yield from of_text(word.replace('"', " ").replace("'", " "), after)
            after = word


def expand_shell(text: str, directory: str, variables: MutableMapping[str, str]) -> str:
    """A script without comments, with known variables and its own directory filled in. Updates `variables`."""

    def value(match: re.Match[str]) -> str:
        return variables.get(match[1] or match[2]) or match[3] or ("" if "PATH" in match[0] else match[0])

    lines = []
    for raw in text.splitlines():
        line = _VARIABLE.sub(value, _OWN_DIRECTORY.sub("\0", _COMMENT.sub("", raw)[:_LONGEST]))[:_LONGEST]
        line = _AS_ABSOLUTE.sub(r"\1", line).replace("\0", directory)
        line = _QUOTED_PREFIX.sub(r'"\1\2"', line)
        for name, assigned in _ASSIGNMENT.findall(line):
            variables[name] = assigned.strip("\"'")
        lines.append(line)
    return "\n".join(lines)
