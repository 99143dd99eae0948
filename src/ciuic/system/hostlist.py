"""Slurm's short form of node names: `n[1-3,07],gpu[1-2]-[0-1]` and the names that it stands for. Pure."""

import re
from collections.abc import Iterator
from itertools import islice, product

MAX_NAMES = 100_000  # a list that claims to be longer is none
_LONGEST_NAME = 255
_PARTS = re.compile(r"\[([^\[\]]*)\]")
_ITEM = re.compile(r"(?:\[[^\[\]]*\]|[^,])+")
_RANGE = re.compile(r"(\d{1,18})-(\d{1,18})")


def expand(text: str) -> tuple[str, ...]:
    """The names, in order. Text that is no such list (`(null)`, `None assigned`, "") stands for no node."""
    names: list[str] = []
    for item in _split(text.strip()):
        for name in _expand_one(item):
            names.append(name)
            if len(names) > MAX_NAMES:
                return ()
    return tuple(names)


def _split(text: str) -> list[str]:
    """At commas outside of brackets."""
    if not text or any(char in text for char in "() \t"):
        return []
    return _ITEM.findall(text)


def _expand_one(item: str) -> Iterator[str]:
    fixed = _PARTS.split(item)[::2]
    firsts = [next(_numbers(inner), None) for inner in _PARTS.findall(item)]
    if None in firsts or len(firsts) + sum(map(len, fixed)) > _LONGEST_NAME:
        return
    ranges, count = [], 1
    for inner in _PARTS.findall(item):  # no more numbers than it takes to pass MAX_NAMES
        ranges.append(list(islice(_numbers(inner), MAX_NAMES // count + 1)))
        count *= len(ranges[-1])
    for chosen in product(*ranges):
        yield "".join(part for pair in zip(fixed, [*chosen, ""], strict=True) for part in pair)


def _numbers(text: str) -> Iterator[str]:
    """`1-3,07` → 1 2 3 07. Leading zeros are part of a name."""
    for part in text.split(","):
        if "-" not in part:
            yield part[:_LONGEST_NAME]
        elif (found := _RANGE.fullmatch(part)) and int(found[2]) - int(found[1]) <= MAX_NAMES:
            numbers = range(int(found[1]), int(found[2]) + 1)
            yield from (str(number).zfill(len(found[1])) for number in numbers)
