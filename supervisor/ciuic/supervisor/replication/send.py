"""Sending one checkpoint: pieces, then a look at what arrived, then the manifest. Removing: the other way round."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import xxhash

from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Checkpoint, Shard
from ciuic.formats.layout import parse_checkpoint_name
from ciuic.messages import Message
from ciuic.replicas.rate_limit import Pace
from ciuic.replicas.store import Held, Piece, Store, StoreError, Trouble, pieces
from ciuic.replicas.stream import ahead


@dataclass(kw_only=True)
class Sender:
    """Uploads checkpoints to one store. The manifest is published last, after the shards are verified.

    `guard` raises when another supervisor has taken over. `moved` receives the size of each finished piece.
    """

    store: Store
    pace: Pace
    guard: Callable[[], None]
    moved: Callable[[int], None]

    def send(self, source: Checkpoint, name: str = "") -> None:
        """Make the copy exist, complete and compared. What is there and right is not sent again.

        `name`: of the copy, for a source whose manifest is not in its directory.

        Raises:
            StoreError: it does not exist; the next try goes on from here.
        """
        assert source.manifest is not None
        data = source.manifest.encode() if name else _read_manifest(source)
        name, shards = name or source.path.name, source.manifest.shards
        published = self.store.manifest(name)
        held = self.store.held(name)
        if published == data and not held.flaws(shards):
            return
        if published is not None:
            self.guard()
            self.store.retire(name)
        for shard in shards:
            self._send(source, name, shard, held)
        flaw = self.store.held(name).flaws(shards)
        if flaw:
            raise StoreError(
                Trouble.CORRUPT,
                Message("daemon.upload_corrupt", destination=self.store.where, name=name, problem=flaw),
            )
        self.guard()
        self.store.publish(name, data)

    def _send(self, source: Checkpoint, name: str, shard: Shard, held: Held) -> None:
        def put(item: tuple[Piece, bytes]) -> None:
            piece, data = item
            if held.has(piece, data):
                return
            self.pace.take(piece.size)
            self.store.write(name, piece, data)

        for (piece, _), _ in ahead(self.store.workers, put, _contents(source, shard)):
            self.moved(piece.size)


def prune(store: Store, *, keep: int, counts: Callable[[str], bool], guard: Callable[[], None]) -> None:
    """Keep the newest `keep` complete copies that count, remove everything else, manifest first.

    Raises:
        StoreError: something could not be removed.
    """
    names = sorted(store.names(), key=lambda name: parse_checkpoint_name(name) or (0, 0, 0), reverse=True)
    complete = [name for name in names if store.manifest(name) is not None]
    kept = [name for name in complete if counts(name)][:keep]
    if not kept:
        return
    for name in names:
        if name in kept:
            continue
        guard()
        if name in complete:
            store.retire(name)
        store.clear(name)


def _read_manifest(source: Checkpoint) -> bytes:
    try:
        return (source.path / manifest.NAME).read_bytes()
    except OSError as error:
        raise StoreError(Trouble.SOURCE, str(error)) from None


def _contents(source: Checkpoint, shard: Shard) -> Iterator[tuple[Piece, bytes]]:
    """The pieces of a shard; at its end an error if the whole is not what the manifest says."""
    state = xxhash.xxh3_64()
    try:
        with (source.path / shard.path).open("rb") as file:
            for piece in pieces(shard):
                data = file.read(piece.size) or b""
                state.update(data)
                if len(data) != piece.size:
                    break
                yield piece, data
    except OSError as error:
        raise StoreError(Trouble.SOURCE, str(error)) from None
    if state.hexdigest() != shard.xxh3:
        raise StoreError(
            Trouble.SOURCE,
            Message("daemon.shard_corrupt", checkpoint=source.path.name, shard=shard.path),
        )
