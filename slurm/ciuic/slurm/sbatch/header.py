"""The text of an sbatch script: its interpreter and its directives, read and written by sbatch's rules."""

import codecs
import re
from collections.abc import Iterator

from ciuic.slurm.sbatch.options import Option

_BLANKS = " \t\r\v\f"
_DIRECTIVE = re.compile(r"#(?:SBATCH|SLURM)(.*)", re.DOTALL)
# A backslash escapes in both kinds of quotes. Outside them it escapes a blank in Slurm 24.11, though not in 22.05.
_PIECE = re.compile(r"""\\(?:\S| (?=\S))?|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*[']""", re.ASCII | re.DOTALL)
_WORD = re.compile(rf"""[{_BLANKS}]*+((?:{_PIECE.pattern}|[^\s"'#\\])+)""", re.ASCII | re.DOTALL)
_OTHER_SCHEDULER = re.compile(r"#(?:PBS|BSUB)")
_OTHER_SCHEDULER_REACH = 100  # lines that are no comments


class UnmatchedQuoteError(ValueError):
    """With the line."""


def decode(data: bytes) -> str:
    """The script without a byte order mark and with Unix line ends. Bytes that are not UTF-8 survive `encode`."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = data.decode("utf-16", errors="replace")
    else:
        text = data.removeprefix(codecs.BOM_UTF8).decode(errors="surrogateescape")
    return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")


def encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def interpreter(text: str) -> list[str]:
    """The program of the `#!` line and its one optional argument, as the kernel splits them; [] without one."""
    first = text.partition("\n")[0]
    line = first[2:].strip(" \t") if first.startswith("#!") else ""
    return re.split(r"[ \t]+", line, maxsplit=1) if line else []


def directive_words(text: str) -> list[str]:
    """The words of the directives before the first command.

    Raises:
        UnmatchedQuoteError: a directive ends inside quotes.
    """
    header, _ = _split(text)
    return [word for line in header if (found := _DIRECTIVE.match(line)) for word in _words(found[1])]


def ignored_directives(text: str) -> list[str]:
    """Lines that look like directives but that sbatch does not read: indented, or after the first command."""
    header, body = _split(text)
    indented = [line for line in header if not line.startswith("#")]
    return [line.strip() for line in (*indented, *body) if line.lstrip().startswith("#SBATCH")]


def other_directives(text: str) -> list[str]:
    """The #PBS and #BSUB lines, which sbatch translates."""
    found, commands = [], 0
    for line in text.split("\n"):
        commands += not line.startswith("#")
        if commands > _OTHER_SCHEDULER_REACH:
            break
        if _OTHER_SCHEDULER.match(line):
            found.append(line)
    return found


def directive(option: Option) -> str:
    """The line from which sbatch reads this option back."""
    if option.value is None or re.fullmatch(r"[^\s\"'#\\]*", option.value):
        return f"#SBATCH {option}"
    escaped = re.sub(r'["\\]', r"\\\g<0>", option.value)
    return f'#SBATCH --{option.name}="{escaped}"'


def _split(text: str) -> tuple[list[str], list[str]]:
    lines = text.split("\n")
    commands = (number for number, line in enumerate(lines) if line.lstrip(_BLANKS)[:1] not in {"", "#"})
    first = next(commands, len(lines))
    return lines[:first], lines[first:]


def _words(line: str) -> Iterator[str]:
    """Unlike a shell: `#` starts a comment inside a word too, and an empty word ends the line."""
    place = 0
    while found := _WORD.match(line, place):
        place = found.end()
        if line.startswith(("'", '"'), place):
            break
        word = _PIECE.sub(_unquoted, found[1])
        if not word:
            return
        yield word
    if line[place:].lstrip(_BLANKS).startswith(("'", '"')):
        raise UnmatchedQuoteError(line.strip())


def _unquoted(piece: re.Match[str]) -> str:
    text = piece[0][1:-1] if piece[0][0] in "'\"" else piece[0]
    return re.sub(r"\\(.?)", r"\1", text, flags=re.DOTALL)
