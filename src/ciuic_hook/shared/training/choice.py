"""Where a start resumes, for every kind of program. Pure: callers list the candidates and load the chosen one."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TypeVar

Writer = tuple[int, int]  # attempt and generation
_T = TypeVar("_T")


class Tier(str, Enum):
    """Where a state is kept, cheapest first. A resume record has it as `tier`, and "" for a fresh start."""

    MEMORY = "memory"  # every rank's state is on its own node
    PEER = "peer"  # a node has been replaced or left out, or a replica stands in for a damaged file
    DISK = "disk"
    PROTECTED = "protected"  # the links or copy that keep a custom script's checkpoint
    COPY = "copy"  # the mirror or the backup

    __str__ = str.__str__


@dataclass(frozen=True)
class Candidate:
    """A saved state in one place. Where steps do not order a program's saves, `step` is their position."""

    name: str
    tier: Tier
    step: int
    writer: Writer
    place: str = ""  # tells apart several of one tier
    finite: bool = True  # false: it may hold NaN


@dataclass(frozen=True)
class Rules:
    """Which candidates count for the generation `before`. `resumes`: the step at which each generation began."""

    before: Writer | None = None
    min_step: int = 0
    max_step: int = -1  # no limit
    resumes: Mapping[Writer, int] = field(default_factory=dict)
    finite_only: bool = True
    newest_only: bool = False  # an older state must not stand in for the newest

    def allow(self, step: int, writer: Writer) -> bool:
        before = self.before
        earlier = {at: begun for at, begun in self.resumes.items() if before is None or at < before}
        in_bounds = step >= self.min_step and (self.max_step < 0 or step <= self.max_step)
        return in_bounds and (before is None or writer < before) and in_lineage(step, writer, earlier)


def in_lineage(step: int, writer: Writer, resumes: Mapping[Writer, int]) -> bool:
    """Whether what `writer` wrote at `step` counts.

    It counts up to the resume step of every later generation; beyond, it is a zombie's or was rolled back.
    """
    return all(step <= resumed for later, resumed in resumes.items() if later > writer)


def choose(
    candidates: Iterable[Candidate], rules: Rules, failed: Collection[Candidate] = ()
) -> Candidate | None:
    """The newest that counts and has not failed to load, from the cheapest tier; of equals, the first."""
    allowed = [
        item
        for item in candidates
        if (item.finite or not rules.finite_only) and rules.allow(item.step, item.writer)
    ]
    floor = max(item.step for item in allowed) if rules.newest_only and allowed else rules.min_step
    left = (item for item in allowed if item.step >= floor and item not in failed)
    return max(left, key=lambda item: (item.step, -list(Tier).index(item.tier), item.writer), default=None)


def resolve(
    candidates: Iterable[Candidate],
    rules: Rules,
    load: Callable[[Candidate], _T],
    more: Callable[[Candidate | None], Collection[Candidate]] = lambda _: (),
) -> _T | None:
    """Choose until `load` gives something other than None.

    `more` sees each choice first, and may list places that are slow to ask.
    """
    listed, failed = list(candidates), set[Candidate]()
    while True:
        best = choose(listed, rules, failed)
        if added := more(best):
            listed += added
        elif best is None:
            return None
        elif (found := load(best)) is not None:
            return found
        else:
            failed.add(best)
