"""What the built-in trainer's errors say about a failure. A worker's output has no codes, so this wording is fixed."""

import re
from collections.abc import Iterable

_POSITIONS = re.compile(r"sampler positions \[(\d{1,20}), (\d{1,20})\)")
_ABSENT = re.compile(r"\brank (\d+(?:, \d+)*) (?:did not come|is there more than once)")
_UNREACHED = re.compile(r"\bcannot reach rank 0\b")


def sample_window(texts: Iterable[str]) -> tuple[int, int] | None:
    """The first range of samples in a worker's output, or in a reason without a code."""
    for text in texts:
        if (found := _POSITIONS.search(text)) and int(found[1]) < int(found[2]):
            return int(found[1]), int(found[2])
    return None


def absent_ranks(output: str) -> tuple[int, ...]:
    """The ranks that a worker's rendezvous error names."""
    found = _ABSENT.search(output)
    return tuple(int(number) for number in found[1].split(",")) if found else ()


def missed_master(output: str) -> bool:
    """Whether a worker's rendezvous error says that rank 0 was unreachable."""
    return _UNREACHED.search(output) is not None
