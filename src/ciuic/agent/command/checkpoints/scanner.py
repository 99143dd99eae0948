"""Decides which matches of `checkpoint.foreign_glob` are complete checkpoints of this run."""

import hashlib
import itertools
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from ciuic.formats.checkpoints.marker import MarkedPattern
from ciuic.formats.checkpoints.pattern import CheckpointPattern, Match
from ciuic.system.nfs import open_shared
from ciuic.system.process_tree import all_pids, read_process, written_by
from ciuic_hook.shared.saves.formats import is_whole
from ciuic_hook.shared.saves.ledger import LedgerEntry
from ciuic_hook.shared.saves.protection import SMALL, stamp, stamps

_LOGS = (".log", ".out", ".err", ".jsonl", ".csv", ".wandb")
_QUIET_S = 0.5
_PATIENCE_S = 600.0
_SHRINKS_TO = 0.9
_SAMPLED_FILES, _SAMPLES, _SAMPLE = 4, 64, 65_536  # at each end of the sizes; in each file; bytes


def _open_files() -> dict[int, set[str]]:
    """The processes on this node, each with the files that it has open for writing."""
    return {pid: {path for _, path in written_by(pid, os.path.isabs)} for pid in all_pids()}


@dataclass(kw_only=True)
class Candidate:
    """A match with the state of its files, and since when they are unchanged."""

    match: Match
    files: dict[str, list[int]]
    since: float
    writers: set[int] = field(default_factory=set)  # those that have a file open, or died with it open
    open_files: Callable[[], dict[int, set[str]]] = _open_files  # listed at most once after each scan
    at_rest: bool = False  # no file is open or visibly cut short
    closed: bool = False  # it was seen at rest, and without a writer, while the program ran
    verified: bool = False  # every file's format shows that it is whole
    repeated: bool = False  # the program has saved again since, or had saved the like before
    settled: bool = False  # recorded, or not this run's
    marker: str = ""  # the file that names it
    vouched: bool = False  # that file was written after it

    @property
    def size(self) -> int:
        return sum(size for size, _ in self.files.values())

    @property
    def order(self) -> tuple[int, int]:
        return max((changed for _, changed in self.files.values()), default=0), self.match.step or 0


class PatternScanner:
    """Tracks a pattern's matches across scans. A match whose files have changed becomes a new candidate."""

    def __init__(self, pattern: CheckpointPattern) -> None:
        self.pattern = pattern
        self._known: dict[Path, Candidate] = {}
        self._tops: dict[Path, list[int] | None] = {}

    def scan(self, now: float, newest: str = "") -> list[Candidate]:
        """The matches that are not settled, the oldest first."""
        known, self._known = self._known, {}
        matches = self.pattern.matches()
        links = {match.checkpoint for match in matches if match.checkpoint.is_symlink()}
        real = {match.checkpoint.resolve() for match in matches if links and match.checkpoint not in links}
        for match in matches:
            if match.checkpoint in links and match.checkpoint.resolve() in real:
                continue
            before, top = known.get(match.path), stamp(str(match.path))
            unchanged = before is not None and before.settled and self._tops.get(match.path) == top
            if before is not None and unchanged and str(match.checkpoint) != newest:
                self._known[match.path] = before  # hundreds of old folders are not walked again
                continue
            files, self._tops[match.path] = _files(match), top
            if before is None or before.files != files:
                found = Candidate(match=match, files=files, since=now)
                found.repeated = before is not None and _is_repetition(before, found)
                before = found
            self._known[match.path] = before
        self._tops = {path: top for path, top in self._tops.items() if path in self._known}
        unsettled = sorted(
            (item for item in self._known.values() if not item.settled), key=lambda item: item.order
        )
        open_files = cache(_open_files)
        for item in unsettled:
            item.open_files = open_files
            if isinstance(self.pattern, MarkedPattern):
                item.marker, item.vouched = self.pattern.marker.name, self.pattern.vouches_for(item.files)
        for item, later in itertools.pairwise(unsettled):
            item.repeated |= item.at_rest and not item.writers and item.since < later.since
        return unsettled


def is_complete(candidate: Candidate, saves: Sequence[LedgerEntry], quiet_s: float, *, ended: bool) -> bool:
    """Judged by the files' formats, by who writes them, and against the run's earlier checkpoints.

    `ended`: no process of the job is left.
    """
    if candidate.vouched:
        return True
    if not candidate.at_rest:
        _inspect(candidate, quiet_s, ended=ended)
    if not candidate.at_rest:
        return False
    if candidate.verified and candidate.match.checkpoint.is_file():
        return True
    # What looks incomplete is not, if the program carries on for long or writes the like again.
    if candidate.repeated or (quiet_s >= _PATIENCE_S and not ended):
        return True
    if candidate.writers and not candidate.verified:
        return False
    return not saves or (_has_full_size(candidate, saves[-1]) and not _partly_rewritten(candidate, saves))


def _inspect(candidate: Candidate, quiet_s: float, *, ended: bool) -> None:
    paths = [str(candidate.match.checkpoint.parent / name) for name in candidate.files]
    try:
        verdicts = [is_whole(path) for path in paths]
    except FileNotFoundError:  # rotated away
        return
    if not paths or False in verdicts:
        return
    candidate.verified = all(verdicts)
    if ended or (candidate.verified and candidate.match.checkpoint.is_file()):
        candidate.at_rest = True
    elif writers := _writers(paths, candidate.open_files()):
        candidate.writers = writers
    else:
        candidate.writers = {pid for pid in candidate.writers if not _lives(pid)}
        candidate.at_rest = quiet_s >= _QUIET_S
        candidate.closed = candidate.at_rest and not candidate.writers


def was_interrupted(candidate: Candidate, previous: LedgerEntry | None) -> bool:
    """After the program's end: whether it was writing one of the files. That others are missing proves nothing."""
    known = {re.sub(r"\d+", "", name): size for name, (size, _) in previous.files.items()} if previous else {}
    for name, (size, _) in candidate.files.items():
        path, usual = candidate.match.checkpoint.parent / name, known.get(re.sub(r"\d+", "", name), 0)
        saved = path == candidate.match.path  # other files in a folder may be results of any size and form
        whole = is_whole(str(path)) if saved or usual or path.suffix != ".json" else True
        short = (saved or usual >= SMALL) and size < _SHRINKS_TO * usual and not candidate.closed
        if whole is False or (whole is None and (short or (candidate.writers and (saved or usual)))):
            return True
    return False


def _has_full_size(candidate: Candidate, previous: LedgerEntry) -> bool:
    marked = candidate.match.path != candidate.match.checkpoint
    large = candidate.size >= _SHRINKS_TO * sum(size for size, _ in previous.files.values())
    return len(candidate.files) >= len(previous.files) and (candidate.verified or marked or large)


def _partly_rewritten(candidate: Candidate, saves: Sequence[LedgerEntry]) -> bool:
    """Whether a folder that is saved in place mixes two saves. Some of its files may be written only once."""
    previous, before = saves[-1], saves[-2].files if len(saves) > 1 else {}
    if previous.path != str(candidate.match.checkpoint):
        return False
    due = [name for name, value in previous.files.items() if before.get(name) != value]
    changed = [candidate.files.get(name) != previous.files[name] for name in due]
    return any(changed) and not all(changed)


def _is_repetition(old: Candidate, new: Candidate) -> bool:
    """Whether `new` replaces an unconfirmed state of the same shape."""
    similar = min(old.size, new.size) >= _SHRINKS_TO * max(old.size, new.size)
    largest = max(old.files, key=lambda name: old.files[name], default="")
    rewritten = old.files.keys() == new.files.keys() and old.files.get(largest) != new.files.get(largest)
    return old.at_rest and not old.settled and not old.writers and similar and rewritten


def _digest(match: Match) -> str:
    """Of the files' names and sizes, and samples of the smallest and largest ones. "" if they cannot be read."""
    sizes = sorted((size, name) for name, (size, _) in _files(match).items())
    digest = hashlib.blake2b(repr(sizes).encode(errors="replace"), digest_size=8)
    try:
        for size, name in dict.fromkeys(sizes[:_SAMPLED_FILES] + sizes[-_SAMPLED_FILES:]):
            with open(match.checkpoint.parent / name, "rb", buffering=0, opener=open_shared) as file:
                last = max(0, size - _SAMPLE)  # where a zip file has the checksums of its records
                for start in (*range(0, last, max(_SAMPLE, size // _SAMPLES)), last):
                    digest.update(os.pread(file.fileno(), _SAMPLE, start))
    except OSError:
        return ""
    return digest.hexdigest()


def _files(match: Match) -> dict[str, list[int]]:
    """Logs in a checkpoint's folder keep changing, and are no part of it."""
    folder = match.checkpoint.parent
    found = stamps(str(folder), [str(match.checkpoint)])
    return {
        name: value
        for name, value in found.items()
        if folder / name == match.path or not (name.endswith(_LOGS) or "tfevents" in name)
    }


def _writers(paths: list[str], open_files: dict[int, set[str]]) -> set[int]:
    wanted = {os.path.realpath(path) for path in paths}
    return {pid for pid, written in open_files.items() if not wanted.isdisjoint(written)}


def _lives(pid: int) -> bool:
    return (process := read_process(pid)) is not None and process.alive
