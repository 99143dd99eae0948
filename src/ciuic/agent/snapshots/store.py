"""The snapshots in this node's memory: which files it holds, and which buffers may be written again."""

import re
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from ciuic.agent.snapshots.buffers import Buffer
from ciuic.formats.checkpoints import manifest
from ciuic.formats.layout import parse_checkpoint_name
from ciuic.formats.snapshots.choice import Inventory
from ciuic.formats.snapshots.records import Part
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.messages import Message
from ciuic_hook.shared.snapshots.names import AGAIN

_FREEING = 8  # threads; as many ranks may be allocating
_FILE = re.compile(r"\w[\w.+%-]{0,229}", re.ASCII)


@dataclass(kw_only=True, eq=False)
class Copy:
    """One file of a snapshot. It counts once it has a `part`, and `checksums` by then.

    `busy`: it is being written, hashed or replicated. `lent`: a thread or a worker may still read it.
    `verified`: the generation in which its content was last compared with the checksums.
    `borrowed`: it was fetched for a load, and belongs to no rank of this node.
    """

    buffer: Buffer
    rank: int
    size: int
    replica: bool = False
    part: Part | None = None
    checksums: str = ""
    busy: bool = True
    lent: bool = False
    borrowed: bool = False
    damaged: bool = False
    verified: int = 0


@dataclass(kw_only=True)
class _Snapshot:
    parts: dict[int, Part] = field(default_factory=dict)
    copies: dict[str, Copy] = field(default_factory=dict)

    def is_usable(self) -> bool:
        whole = all(part.manifest.world_size == len(self.parts) for part in self.parts.values())
        return whole or any(copy.lent for copy in self.copies.values())


def position(name: str) -> tuple[int, int, int]:
    """(attempt, generation, step): the order in which snapshots are taken."""
    parsed = parse_checkpoint_name(name.rstrip(AGAIN))
    if parsed is None:
        raise SnapshotError(Message("snapshot_server.bad_name", name=repr(name)[:100]))
    return parsed[1], parsed[2], parsed[0]


def check_files(sizes: Mapping[str, int]) -> None:
    """File names become paths when a snapshot is written to disk."""
    for file, size in sizes.items():
        if not _FILE.fullmatch(file) or file == manifest.NAME or type(size) is not int or size < 0:
            raise SnapshotError(Message("snapshot_server.bad_name", name=repr(file)[:100]))


class Store:
    """This node's snapshots, safe for threads. A buffer is not reused while it is busy or lent out.

    `changes` counts the parts added. `freed`: why everything was given up, until the next part.
    """

    def __init__(self) -> None:
        self.changes = 0
        self.freed = ""
        self._snapshots: dict[str, _Snapshot] = {}
        self._newest = (0, 0, 0)
        self._free: dict[str, tuple[Buffer, str]] = {}  # file → buffer, and the snapshot that it was part of
        self._lock = threading.RLock()

    @property
    def held_bytes(self) -> int:
        with self._lock:
            used = [copy.buffer for held in self._snapshots.values() for copy in held.copies.values()]
            return sum(buffer.size for buffer in [*used, *(buffer for buffer, _ in self._free.values())])

    @property
    def step(self) -> int:
        with self._lock:
            return max(
                (position(name)[2] for name, held in self._snapshots.items() if held.parts), default=-1
            )

    def reserve(
        self, name: str, rank: int, sizes: Mapping[str, int], *, keep: str, replica: bool
    ) -> dict[str, Copy]:
        """Buffers for a rank's part, not yet allocated. Every snapshot but `name` and `keep` is given up."""
        with self._lock:
            if name == keep or (replica and position(name) < self._newest):
                raise SnapshotError(Message("snapshot_server.outdated", name=name))
            if position(name) != self._newest:
                self._newest = position(name)
                self._free.clear()  # nobody has asked for these during a whole snapshot
            for other in self._snapshots.keys() - {name, keep}:
                self._recycle(other)
            held = self._snapshots.setdefault(name, _Snapshot())
            if taken := [file for file in sizes if file in held.copies and held.copies[file].rank != rank]:
                raise SnapshotError(Message("snapshot_server.shared_file", file=taken[0]))
            self._remove(name, lambda copy: copy.rank == rank)
            if not sizes.keys() <= self._free.keys():  # the ranks may have moved: do not hold both layouts
                self._free = {f: v for f, v in self._free.items() if f in sizes or self._current(v[1])}
            copies = {
                file: Copy(buffer=self._buffer(file), rank=rank, size=size, replica=replica)
                for file, size in sizes.items()
            }
            held.copies.update(copies)
            return copies

    def complete(self, part: Part, copies: Mapping[str, Copy]) -> None:
        """Make reserved copies count, unless they have been given up in the meantime."""
        with self._lock:
            held = self._snapshots.get(part.name)
            if held is None or any(held.copies.get(file) is not copy for file, copy in copies.items()):
                raise SnapshotError(Message("snapshot_server.outdated", name=part.name))
            for copy in copies.values():
                copy.part = part
            held.parts[part.rank] = part
            self.changes += 1
            self.freed = ""

    def adopt(self, part: Part, file: str, copy: Copy) -> None:
        """Keep a file that was fetched from another node."""
        with self._lock:
            held = self._snapshots.setdefault(part.name, _Snapshot())
            held.parts[part.rank], held.copies[file] = part, copy

    def lend(self, name: str, file: str) -> Copy | None:
        """A complete copy that is not known to be damaged. Its buffer is not reused while the caller holds the copy."""
        with self._lock:
            copy = self._snapshots.get(name, _Snapshot()).copies.get(file)
            if copy is None or copy.part is None or copy.damaged:
                return None
            copy.lent = True
            return copy

    def inventory(self) -> Inventory:
        with self._lock:
            copies = {
                (name, file): copy
                for name, held in self._snapshots.items()
                for file, copy in held.copies.items()
                if copy.part is not None
            }
            return Inventory(
                parts=tuple(part for held in self._snapshots.values() for part in held.parts.values()),
                held=frozenset(copies),
                damaged=frozenset(key for key, copy in copies.items() if copy.damaged),
                freed=self.freed,
                sizes={f"{name}/{file}": copy.size for (name, file), copy in copies.items()},
            )

    def drop_replicas(self) -> bool:
        """But not those from which this generation has resumed. False if that frees nothing."""
        with self._lock:
            before = self.held_bytes
            self._free.clear()
            for name in self._snapshots:
                self._remove(name, lambda copy: copy.replica and not copy.lent)
            return self.held_bytes < before

    def drop_borrowed(self) -> bool:
        """False if there are none."""
        with self._lock:
            before = self.held_bytes
            for name in self._snapshots:
                self._remove(name, lambda copy: copy.borrowed)
            return self.held_bytes < before

    def count_anew(self) -> None:
        """A script's next training begins at step 0, so its replicas are not late."""
        with self._lock:
            self._newest = (*self._newest[:2], 0)

    def keep_only(self, name: str) -> None:
        with self._lock:
            others = [self._snapshots.pop(other) for other in self._snapshots.keys() - {name}]
            buffers = [copy.buffer for held in others for copy in held.copies.values()]
            buffers += [buffer for buffer, _ in self._free.values()]
            self._free.clear()
        with ThreadPoolExecutor(_FREEING) as threads:
            threads.map(Buffer.discard, buffers)

    def keep_one(self) -> bool:
        """The newest that is whole here or being loaded; else the older, which is complete on all nodes.

        False if that frees nothing.
        """
        with self._lock:
            before, held = self.held_bytes, self._snapshots
            names = sorted((name for name in held if held[name].parts), key=lambda it: (position(it), it))
            usable = [name for name in names if held[name].is_usable()]
            self.keep_only((usable[-1:] or names or [""])[0])
            return self.held_bytes < before

    def clear(self, reason: str) -> None:
        self.freed = reason
        self.keep_only("")

    def _current(self, name: str) -> bool:
        return position(name)[:2] == self._newest[:2]

    def _buffer(self, file: str) -> Buffer:
        return self._free.pop(file)[0] if file in self._free else Buffer(file)

    def _recycle(self, name: str) -> None:
        idle = [
            (file, copy.buffer, weakref.ref(copy) if copy.lent else None)
            for file, copy in self._snapshots.pop(name).copies.items()
            if not copy.busy
        ]
        for file, buffer, lent in idle:
            # In this order: a thread opens the file for a worker before it drops the copy.
            if lent is None or (lent() is None and not buffer._has_readers()):  # noqa: SLF001
                self._free[file] = (buffer, name)

    def _remove(self, name: str, doomed: Callable[[Copy], bool]) -> None:
        held = self._snapshots[name]
        ranks = {copy.rank for copy in held.copies.values() if doomed(copy)}
        if ranks:
            held.copies = {file: copy for file, copy in held.copies.items() if not doomed(copy)}
            for rank in ranks - {copy.rank for copy in held.copies.values()}:
                held.parts.pop(rank, None)


def release(copies: Iterable[Copy]) -> None:
    """Nothing writes or reads these any more, so their buffers may be reused once their snapshot is given up."""
    for copy in copies:
        copy.busy = False
