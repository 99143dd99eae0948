"""Plain text cut into documents, so that memory is bounded and the validation split is a mixture."""

import re
from collections.abc import Iterable, Iterator

DOCUMENT_CHARACTERS = 64 << 10
_LINE_END = re.compile(r"\r\n?|\n")
_WORD_END = re.compile(r"\S(?= \S)|。(?=\w)")


def documents(blocks: Iterable[str], *, cut_lines: bool = True) -> Iterator[str]:
    """Pieces that end at the first line end after the document size. A very long line is cut between words."""
    pending = ""
    for block in blocks:
        pending += block
        while len(pending) > 2 * DOCUMENT_CHARACTERS and (end := _end(pending, cut_lines)) < len(pending):
            yield pending[:end]
            pending = pending[end:]
    while pending:
        end = _end(pending, cut_lines)
        yield pending[:end]
        pending = pending[end:]


def _end(text: str, cut_lines: bool) -> int:
    line_end = _LINE_END.search(text, DOCUMENT_CHARACTERS - 1)
    end = line_end.end() if line_end else len(text)
    return word_boundary(text, DOCUMENT_CHARACTERS) if cut_lines and end > 2 * DOCUMENT_CHARACTERS else end


def word_boundary(text: str, position: int) -> int:
    """The next place where tokenizers split anyway; `position` if none is near."""
    found = _WORD_END.search(text, position, position + 4096)
    return found.end() if found else position
