"""The run's record of a custom script's trainings and checkpoints: one immutable JSON file per entry.

The hook reads and writes a copy in shared memory. The node agent exchanges it with the run directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import asdict, dataclass, field, fields, replace
from enum import Enum
from functools import cached_property
from typing import Any

from ciuic_hook.shared.atomic import replace_file
from ciuic_hook.shared.programs import OBSERVED, Found
from ciuic_hook.shared.training.choice import Candidate, Rules, Tier, choose, resolve
from ciuic_hook.shared.verification.result import PROGRESS

PATTERN = "pattern"  # the training and framework of checkpoints that `foreign_glob` finds
ENGINE = "deepspeed"  # the same for a script that drives the DeepSpeed engine itself
ACCELERATE, DCP, FABRIC = "accelerate", "dcp", "fabric"  # and for a loop that saves through these
SETTINGS = "settings"
FLUSHED = "flushed"  # the reason of a save that the agent has made of a snapshot
DIVERGED = "diverged"  # the reason of a FINISHED whose weights were not finite
BEFORE_JUMP = "-before-jump"  # after a training's name: the place of the checkpoint that is kept for JUMPED
JUMPS = "jumps"  # in the run directory: the built-in trainer's JUMPED entries
OBJECTIONS = {  # by the reason of a LOST that concerns the training in a folder
    "ambiguous": "several earlier trainings match that in {}",
    "replaced": "a new training would take the place of the earlier one in {}",
    "finished": "the training in {} had finished, and has no checkpoint left",
    "shortened": "the training in {} is unfinished, but its total is now below its step",
}
_SUFFIX = ".json"
_KEPT_SAVES = 5
_FEW = 100  # so many entries are listed at every poll
_SETTLED_S = 2.0  # a directory's times may have a resolution of a second
_RELIST_S = 15.0  # or may not change at all


class Kind(str, Enum):
    """What an entry says."""

    IMPORTED = "imported"  # a framework that the hook can resume was imported
    PARKING = "parking"  # a process is about to import torch; with `serial` 1, it has done more than import
    STARTED = "started"  # a training began at `step`; `reason` says why it cannot be resumed
    FINISHED = "finished"  # at `step`
    SAVING = "saving"  # `path` is being written; with `files`, only callbacks are still to run
    SAVED = "saved"  # all ranks have written `files`
    SPLIT = "split"  # other ranks wrote their part of the checkpoint `path` elsewhere
    WROTE = "wrote"  # the run's first `torch.save` after an optimizer step went to `path`
    RESAVED = "resaved"  # the generation saved over its checkpoint before it had trained
    BASELINE = "baseline"  # `files` matched the pattern `path` before the run began
    INHERITED = "inherited"  # a checkpoint from before the run, which the run may overwrite
    RESTART = "restart"  # the generation gets `path`, whose entry is `save`; `files` are passed over
    UNPROTECTED = "unprotected"  # no copy of `path` could be kept, for `reason`
    LOST = "lost"  # the newest checkpoint is damaged and cannot be restored
    ENDED = "ended"  # `files` matched the pattern `path` when the job ended, and `save` was whole
    FOREIGN = "foreign"  # `path` was written between two jobs of the run
    BEHIND = "behind"  # the program started before the checkpoint `path`, which is kept at `kept`
    DOUBTED = "doubted"  # the checkpoint whose entry is `save` may hold NaN
    LOADING = "loading"  # the generation is about to load the snapshot `save`
    PROGRAM = "program"  # `source` describes the program; see `described_program`
    LEFT = "left"  # the training raised an exception, or a loop has done its steps
    RELEASED = "released"  # the program has removed an ended training's checkpoint; its saves do not count
    CHECKED = "checked"  # `source` is a `Check` of the training's resume
    REJECTED = "rejected"  # the state that was loaded from the snapshot `save` differs in `reason`
    JUMPED = "jumped"  # `source`: see `LossLevel`; the checkpoint of `step` is at `kept`
    BYPASSED = (
        "bypassed"  # training has gone on from before the flushed snapshot `save`, which no longer counts
    )
    SAVE_ERROR = "save-error"  # the program's next save, at `step` if that is not 0, will raise `reason`


@dataclass(frozen=True)
class LedgerEntry:
    """`files` maps paths relative to `folder` to size and modification time (ns). `step` None: unknown."""

    kind: Kind
    attempt: int
    generation: int
    serial: int = field(default_factory=time.time_ns)
    training: str = ""
    framework: str = ""
    signature: str = ""
    folder: str = ""
    path: str = ""
    step: int | None = None
    files: dict[str, list[int]] = field(default_factory=dict)
    reason: str = ""
    save: str = ""
    kept: str = ""
    repeat: bool = False  # STARTED: the training had finished before
    rewritten: bool = False  # SAVED: the program has reused a name, so its numbers do not order its saves
    launch: str = ""  # STARTED: tells apart the restarts that torchrun makes by itself
    source: dict[str, Any] = field(default_factory=dict)  # STARTED: its `tier`, and why no newer snapshot
    access: dict[str, list[int]] = field(default_factory=dict)  # SAVED: see `access.access_of`
    again: bool = False  # STARTED: its checkpoints of an earlier start were released
    identity: dict[str, Any] = field(default_factory=dict)  # STARTED: see `resume.recognition.Identity`

    @cached_property
    def name(self) -> str:
        """Unique, and sorts by time."""
        return f"a{self.attempt:04d}-g{self.generation:04d}-{self.serial:020d}-{self.kind.value}"

    @property
    def at(self) -> tuple[int, int]:
        return (self.attempt, self.generation)


@dataclass(frozen=True)
class Settings:
    """What the hook needs of the configuration."""

    protect: bool = True
    automatic: bool = True  # false: the program chooses its checkpoint
    pattern: bool = False  # whether `foreign_glob` is set
    stop_on_nan: bool = False  # whether weights that are not finite end a rank
    snapshot_socket: str = ""  # of this node's snapshot server, if it has one
    snapshot_interval: int = 0  # in steps; 0 adapts it
    jumps: bool = True  # whether to watch for a jump of the loss
    accepted: Collection[str] = ()  # what a resume may lose

    @property
    def guards_progress(self) -> bool:
        """Whether a restart that would train anything from its beginning again waits for the user."""
        return self.protect and self.automatic and PROGRESS not in self.accepted and "*" not in self.accepted


def mailbox(directory: str, node: str) -> str:
    """A node's copy of the entries, given the run's directory in shared memory."""
    return os.path.join(directory, f"resume-{node}")


def entry_path(directory: str, name: str) -> str:
    return os.path.join(directory, name + _SUFFIX)


def write_entry(directory: str, entry: LedgerEntry) -> None:
    replace_file(entry_path(directory, entry.name), json.dumps(asdict(entry)).encode())


def entry_from(value: dict[str, Any]) -> LedgerEntry:
    known = {item.name: value[item.name] for item in fields(LedgerEntry) if item.name in value}
    return LedgerEntry(**{**known, "kind": Kind(value["kind"])})


def entry_names(directory: str) -> set[str]:
    try:
        return {name.removesuffix(_SUFFIX) for name in os.listdir(directory) if name.endswith(_SUFFIX)}
    except FileNotFoundError:
        return set()


class IndexedEntries(list[LedgerEntry]):
    """Entries that `of_kind` and `newest` need not search. Never change it."""

    def __init__(self, entries: Iterable[LedgerEntry] = ()) -> None:
        super().__init__(entries)
        self.released: list[LedgerEntry] = []  # left out, but still in the directory
        self._kinds: dict[Kind, list[LedgerEntry]] = {}
        self._trainings: dict[Kind, dict[str, list[LedgerEntry]]] = {}

    def select(self, kind: Kind, training: str | None) -> list[LedgerEntry]:
        if kind not in self._kinds:
            self._kinds[kind] = [item for item in self if item.kind is kind]
        if training is None:
            return self._kinds[kind]
        if kind not in self._trainings:
            self._trainings[kind] = by_training(self._kinds[kind])
        return self._trainings[kind].get(training, [])


def indexed(entries: Iterable[LedgerEntry]) -> IndexedEntries:
    return entries if isinstance(entries, IndexedEntries) else IndexedEntries(entries)


def by_training(entries: Iterable[LedgerEntry]) -> dict[str, list[LedgerEntry]]:
    found = defaultdict(list)
    for item in entries:
        found[item.training].append(item)
    return found


def _without_released(entries: IndexedEntries) -> IndexedEntries:
    until = {item.training: item.name for item in of_kind(entries, Kind.RELEASED)}
    saves = (item for kind in (Kind.SAVING, Kind.SAVED) for item in of_kind(entries, kind)) if until else ()
    void = {item.name: item for item in saves if item.name < until.get(item.training, "")}
    if bypassed := {item.save for item in of_kind(entries, Kind.BYPASSED)}:
        void.update({item.name: item for item in of_kind(entries, Kind.SAVED) if item.name in bypassed})
    if void:
        entries = IndexedEntries(item for item in entries if item.name not in void)
        entries.released = list(void.values())
    return entries


class EntryReader:
    """Reads each entry of a directory once."""

    def __init__(self, directory: str, opener: Callable[[str, int], int] | None = None) -> None:
        self._directory, self._opener = directory, opener
        self._state: tuple[dict[str, LedgerEntry | None], list[LedgerEntry]] = ({}, IndexedEntries())
        self._version: tuple[int, ...] = ()
        self._changed_at = self._listed_at = 0.0

    def read(self) -> list[LedgerEntry]:
        """All entries, the oldest first. Those of a later version, and released saves, are skipped."""
        return list(self.shared())

    def shared(self) -> list[LedgerEntry]:
        """As `read`, but indexed, and the same object until the entries change. The caller must not change it."""
        names, (known, entries) = entry_names(self._directory), self._state
        if names != known.keys():
            ordered = sorted([*filter(names.__contains__, known), *names.difference(known)])
            known = {name: known[name] if name in known else self._read(name) for name in ordered}
            entries = _without_released(IndexedEntries(filter(None, known.values())))
            self._state = (known, entries)
        return entries

    def _poll(self) -> list[LedgerEntry]:
        """As `shared`, without listing a large directory whose times show no change."""
        known, entries = self._state
        if len(known) <= _FEW:
            return self.shared()
        version, now = _version(self._directory), time.monotonic()
        if version != self._version:
            self._version, self._changed_at = version, now
        if self._listed_at < self._changed_at + _SETTLED_S or now >= self._listed_at + _RELIST_S:
            entries, self._listed_at = self.shared(), now
        return entries

    def _read(self, name: str) -> LedgerEntry | None:
        skipped = contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError)
        with skipped, open(entry_path(self._directory, name), "rb", opener=self._opener) as file:
            return entry_from(json.load(file))
        return None


def _version(directory: str) -> tuple[int, ...]:
    try:
        descriptor = os.open(directory, os.O_RDONLY)  # unlike `stat`, this makes an NFS client ask its server
    except FileNotFoundError:
        return ()
    try:
        status = os.fstat(descriptor)
    finally:
        os.close(descriptor)
    return (status.st_ino, status.st_mtime_ns, status.st_ctime_ns)


def is_resumed(framework: str) -> bool:
    """Whether the hook resumes the trainings of this framework."""
    return bool(framework) and framework not in OBSERVED


def of_kind(entries: Iterable[LedgerEntry], kind: Kind, training: str | None = None) -> list[LedgerEntry]:
    return list(indexed(entries).select(kind, training))


def newest(entries: Iterable[LedgerEntry], kind: Kind, training: str | None = None) -> LedgerEntry | None:
    return next(reversed(indexed(entries).select(kind, training)), None)


def described_program(entries: Iterable[LedgerEntry]) -> Found | None:
    """The newest description. A known program's comes first, and of one start the more exact."""
    known = [
        (item.at, Found(**{name: item.source[name] for name in Found._fields if name in item.source}))
        for item in reversed(of_kind(entries, Kind.PROGRAM))
    ]
    known.sort(key=lambda it: (bool(it[1].folder or it[1].obstacle), it[0], it[1].exact), reverse=True)
    return known[0][1]._replace(arguments=tuple(known[0][1].arguments)) if known else None


def doubt_entry(save: LedgerEntry, *, resumable: bool = False) -> LedgerEntry:
    """The entry that keeps a checkpoint from being trusted. It sorts before the checkpoint's own."""
    return replace(
        save, kind=Kind.DOUBTED, save=save.name, files={}, access={}, source={"resumable": resumable}
    )


def avoided_saves(entries: list[LedgerEntry]) -> set[str]:
    """The checkpoints that a restart passes over for NaN.

    A training that went on despite NaN continues from them, unless it has ended as the run's last.
    """
    if not (doubts := of_kind(entries, Kind.DOUBTED)):
        return set()
    last = _last_training(entries)
    over = newest(entries, Kind.FINISHED, last) or newest(entries, Kind.LEFT, last)
    until = {last: over.name} if over else {}
    followed = max((item.name for item in trusted_saves(entries)), default="")
    return {
        item.save
        for item in doubts
        if not item.source.get("resumable")
        or item.name < until.get(item.training, "")
        or (item.training in OBSERVED and item.name > followed)  # these never tell that they have ended
    }


def _last_training(entries: list[LedgerEntry]) -> str:
    """Their names sort by their first start."""
    return max((it.training for it in of_kind(entries, Kind.STARTED) if is_resumed(it.framework)), default="")


def trusted_saves(entries: list[LedgerEntry], training: str | None = None) -> list[LedgerEntry]:
    """The checkpoints with no sign of NaN, the oldest first."""
    doubted = {item.save for item in of_kind(entries, Kind.DOUBTED, training)}
    return [item for item in of_kind(entries, Kind.SAVED, training) if item.name not in doubted]


def newest_jumps(entries: list[LedgerEntry]) -> list[LedgerEntry]:
    """The newest JUMPED of each training."""
    return list({item.training: item for item in of_kind(entries, Kind.JUMPED)}.values())


def end_entry(entries: list[LedgerEntry], training: str) -> LedgerEntry | None:
    """Its FINISHED entry, unless it has to train again: its checkpoint was removed, or it diverged as the last."""
    end, release = newest(entries, Kind.FINISHED, training), newest(entries, Kind.RELEASED, training)
    diverged = end and end.reason == DIVERGED and training == _last_training(entries)
    return None if diverged or (end and release and end.name < release.name) else end


def written_folders(entries: list[LedgerEntry], training: str) -> set[str]:
    """Where it has written."""
    kinds = (Kind.STARTED, Kind.SAVING, Kind.SAVED, Kind.INHERITED)
    return {item.folder for kind in kinds for item in of_kind(entries, kind, training) if item.folder}


def resume_point(
    entries: list[LedgerEntry],
    saves: list[LedgerEntry],
    rules: Rules,
    usable: Callable[[LedgerEntry, Tier], bool],
) -> tuple[LedgerEntry | None, LedgerEntry | None]:
    """Of `saves`: the one to resume from, and the newest that `rules` allow, which may be lost."""
    doubted = avoided_saves(entries)
    listed = [
        Candidate(save.name, tier, position, save.at, finite=save.name not in doubted)
        for position, save in enumerate(saves)
        for tier in (Tier.DISK, Tier.PROTECTED)
    ]
    found = resolve(listed, rules, lambda it: saves[it.step] if usable(saves[it.step], it.tier) else None)
    wanted = choose(listed, rules)
    return found, saves[wanted.step] if wanted else None


def unfinished(entries: list[LedgerEntry]) -> list[LedgerEntry]:
    """The saves that were interrupted.

    Several unconfirmed saves in a row mean that the hook cannot see this program's saves end.
    """
    opaque = {item.training for item in of_kind(entries, Kind.STARTED) if item.reason}
    begun = [item for item in unconfirmed_saves(entries) if item.training not in opaque and not item.files]
    counts = Counter((item.training, item.at) for item in begun)
    whole = set({item.training: item.path for item in of_kind(entries, Kind.SAVED)}.values())
    return [item for item in begun if counts[item.training, item.at] == 1 and item.path not in whole]


def unconfirmed_saves(entries: list[LedgerEntry]) -> list[LedgerEntry]:
    saved = {item.training: item.name for item in of_kind(entries, Kind.SAVED)}
    return [item for item in of_kind(entries, Kind.SAVING) if item.name > saved.get(item.training, "")]


def outdated(entries: list[LedgerEntry]) -> list[LedgerEntry]:
    """Entries that nothing needs any more."""
    saves = of_kind(entries, Kind.SAVED)
    needed = {
        item.name
        for found, count in (
            (saves, _KEPT_SAVES),
            (unconfirmed_saves(entries), _KEPT_SAVES),
            (trusted_saves(entries), 1),
        )
        for own in by_training(found).values()
        for item in own[-count:]
    }
    old = [item for item in (*of_kind(entries, Kind.SAVING), *saves) if item.name not in needed]
    names = {item.name for item in old}
    return old + [item for item in of_kind(entries, Kind.DOUBTED) if item.save in names]
