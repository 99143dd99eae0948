"""The parts of a log that a scan keeps as text. Pure."""

from collections.abc import Callable
from itertools import pairwise

from ciuic.supervisor.diagnose.lines import clean, parse, said
from ciuic.system.masking import mask_lines

_LAST_LINES = 12
_FRAME_LINES = 12
_ABOVE = 3000


def last_lines(tail: bytes, number: int, mask: Callable[[str], str]) -> tuple[tuple[int, str], ...]:
    """The last lines that say something, with their numbers."""
    rows = tail.split(b"\n")
    first = number - tail.count(b"\n")
    told = [(first + index, clean(row.split(b"\r")[-1] or row)) for index, row in enumerate(rows)]
    last = [(index, text) for index, text in told if text.strip()][-_LAST_LINES:]
    masked = mask_lines([text for _, text in last], mask)
    return tuple((index, text[:300]) for (index, _), text in zip(last, masked, strict=False))


def above(block: bytes, start: int) -> bytes:
    """The whole lines just before this position."""
    return block[:start] if start <= _ABOVE else block[start - _ABOVE : start].partition(b"\n")[2]


def frames_above(before: bytes) -> str:
    """The frames just above an exception whose traceback has lost its header, and perhaps its indentation."""
    rows = [message for row in before.splitlines()[-_FRAME_LINES:] if (message := _message(row)).strip()]
    frames: list[str] = []
    for previous, row in pairwise(["", *rows]):
        inside = row.startswith((" ", 'File "')) or previous.startswith('File "')
        frames = [*frames, row.strip()] if inside else []
    return "\n".join(frames)


def _message(row: bytes) -> str:
    return said(parse(clean(row)).message)
