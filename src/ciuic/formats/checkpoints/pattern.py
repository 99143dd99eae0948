"""Finds what `checkpoint.foreign_glob` matches."""

import glob
import os
import re
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from ciuic.system import nfs
from ciuic_hook.shared.saves.records import PROTECTED

_WILDCARD = re.compile(r"(\*\*/|\*+|\?|\[!?\]?[^\]]*\])")
_LABELED = re.compile(r"(?:step|iter)[a-z]*[-_=]?(\d+)", re.IGNORECASE)
_RANK = re.compile(r"rank[-_=]?\d+", re.IGNORECASE)
# A number after a word for steps in the last two names, or after a separator in the last. Others may tell runs apart.
_STEP_IN_PATH = re.compile(
    r"((?:step|iter|epoch|ckpt|checkpoint)[-_=]?)\d+(?=[^/]*(?:/[^/]*)?$)|([-_/])\d+(?=\.\w+$)"
)
_TEMPORARY = re.compile(r"[._-](?:tmp|temp|partial)(?=(?:\.\w+)?$)")


@dataclass(frozen=True, kw_only=True)
class Match:
    """`checkpoint` is `path` up to the last name that has a wildcard; the rest names a marker file in it."""

    path: Path
    checkpoint: Path
    step: int | None


class CheckpointPattern:
    """A glob, relative to `base`, and the regular expression for the step in what it matches."""

    def __init__(self, pattern: str, step: str, base: Path, run: Path) -> None:
        self.text = os.path.normpath(Path(glob.escape(str(base))) / pattern)
        parts = Path(os.path.normpath(pattern)).parts
        last = max((index for index, part in enumerate(parts) if glob.has_magic(part)), default=len(parts))
        # `**` matches any folder, the output directory too.
        self._marker = parts[last + 1 :] if parts[last : last + 1] != ("**",) else ()
        self._step = re.compile(step)
        pieces = _WILDCARD.split(self.text)
        self._wildcards = re.compile("".join(_expression(piece, index) for index, piece in enumerate(pieces)))
        self._kept = run / PROTECTED
        self._fixed = os.path.normpath(Path(base, *takewhile(lambda part: not glob.has_magic(part), parts)))
        self._awaited = True  # until that path has been seen

    def matches(self) -> list[Match]:
        return self._find(self.text, len(self._marker))

    def unmarked(self) -> list[Match]:
        """Folders that would match if they had their marker file."""
        if not self._marker:
            return []
        folders = self._find(str(Path(self.text).parents[len(self._marker) - 1]), 0, self._marker)
        return [item for item in folders if item.checkpoint.is_dir() and not item.path.exists()]

    def _find(self, pattern: str, depth: int, marker: tuple[str, ...] = ()) -> list[Match]:
        self._awaited = self._awaited and nfs.Listings().lack(self._fixed)
        if self._awaited:
            return []
        nfs.revalidate(Path(self._fixed))
        paths = sorted(map(Path, glob.iglob(pattern, recursive=True)))  # noqa: PTH207 - it is absolute
        real = {parent: parent.resolve() for parent in {path.parent for path in paths}}
        # Of a folder and the links to it, such as those named after later jobs, only one counts.
        first = {real[parent]: parent for parent in sorted(real, key=_directness, reverse=True)}
        counted = {parent for parent in first.values() if not parent.is_relative_to(self._kept)}
        return [
            Match(
                path=path.joinpath(*marker),
                checkpoint=path.parents[depth - 1] if depth else path,
                step=self._step_in(str(path.joinpath(*marker))),
            )
            for path in paths
            if path.parent in counted and path != self._kept
        ]

    def _masked(self, path: str) -> tuple[str, set[int]]:
        """The path without the numbers that no wildcard matched, and the positions that wildcards matched."""
        whole = self._wildcards.fullmatch(path)
        spans = [whole.span(group) for group in range(1, self._wildcards.groups + 1)] if whole else []
        inside = {index for start, end in spans for index in range(start, end)}
        return re.sub(r"\d+", lambda run: _shown(run, inside), path), inside

    def certain_step(self, checkpoint: str, *, by_expression: bool) -> int | None:
        """Without an expression: of the numbers in its name, the one after `step` or `iter`, or else the only one."""
        path = str(Path(checkpoint, *self._marker))
        if by_expression:
            return self._step_in(path)
        name = Path(self._masked(path)[0][: len(checkpoint)]).name
        numbers = _LABELED.findall(name) or re.findall(r"\d+", _RANK.sub("_", name))
        return int(numbers[0]) if len(numbers) == 1 else None

    def _step_in(self, path: str) -> int | None:
        """The last number that the expression captures in a part that a wildcard matched."""
        masked, inside = self._masked(path)
        for text in (path, masked):  # the expression may rely on literal digits, or be misled by them
            for found in reversed(list(self._step.finditer(text))):
                if (found[1] or "").isdecimal() and inside.intersection(range(*found.span(1))):
                    return int(found[1])
        return None


def pattern_for(path: str) -> str:
    """For a saved file, which the program may since have renamed, and its successors. "" if it matches nothing."""
    pattern = _STEP_IN_PATH.sub(r"\1\2*", glob.escape(_TEMPORARY.sub("", path)))
    return pattern if any(glob.iglob(pattern)) else ""  # noqa: PTH207 - it is absolute


def _directness(folder: Path) -> tuple[int, Path]:
    return sum(item.is_symlink() for item in (folder, *folder.parents)), folder


def _shown(digits: re.Match[str], inside: set[int]) -> str:
    return digits[0] if inside.intersection(range(*digits.span())) else "_" * len(digits[0])


def _expression(piece: str, index: int) -> str:
    if index % 2 == 0:
        return re.escape(piece)
    if piece.startswith("**"):
        return "((?:.*/)?)" if piece.endswith("/") else "(.*)"
    return "([^/]*)" if piece == "*" else "([^/])"
