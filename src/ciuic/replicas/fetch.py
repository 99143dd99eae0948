"""Verifies replicas and restores them into the run directory."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import xxhash

from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Checkpoint, Manifest, ManifestError, Shard
from ciuic.formats.layout import RunDir, checkpoint_name, parse_checkpoint_name
from ciuic.messages import Message
from ciuic.replicas.rate_limit import Pace
from ciuic.replicas.store import PIECE, Piece, Store, StoreError, Trouble, pieces
from ciuic.replicas.stream import ahead
from ciuic.system import files

Moved = Callable[[int], None]
"""Told how many bytes more are through: progress."""
Stage = Callable[[Path, Sequence[Shard]], Sequence[Shard]]
"""Calls `stage_shard` for each shard that is not right in a directory, and returns those shards."""
_TRIES = 3  # of one shard that arrives with other bytes than it should


@dataclass(frozen=True, kw_only=True)
class Fetched:
    """A checkpoint that is back: how much came from the copy, how much was still right here."""

    checkpoint: Checkpoint
    fetched: int
    kept: int


def examine(store: Store, name: str, *, deep: bool) -> Checkpoint:
    """Look at one copy as `manifest.examine` looks at a checkpoint; `path` is for people only.

    Raises:
        StoreError: the place cannot be asked (a copy that is not right is a reason, not an error).
    """
    step, attempt, generation = parse_checkpoint_name(name) or (0, 0, 0)
    found: Manifest | None = None
    try:
        found = _manifest(store, name)[0]
        reason = store.held(name).flaws(found.shards)
        if deep and not reason:
            reason = _wrong(store, name, found.shards)
    except ManifestError as error:
        reason = str(error)
    return Checkpoint(
        path=Path(store.where) / name,
        step=step,
        attempt=attempt,
        generation=generation,
        manifest=found,
        reason=reason,
    )


def fetch(
    run: RunDir, name: str, store: Store, *, moved: Moved, pace: Pace, stage: Stage | None = None
) -> Fetched:
    """Bring a copy back, byte for byte what the manifest says. Shards that are right here already stay.

    Until every byte was compared, nothing here changes but files beside the shards; then the old manifest goes
    first and the new one comes last. An interrupted fetch goes on with the shards that it has. `stage` replaces this
    process's own comparing and downloading.

    Raises:
        StoreError: the copy cannot be read or is damaged.
        ManifestError: it does not exist or belongs to another checkpoint.
        OSError: it cannot be written here.
    """
    wanted, data = _manifest(store, name)
    if wanted.run != run.run_id:
        raise ManifestError(Message("storage.other_run", where=store.where, name=name, run=wanted.run))
    directory = run.checkpoints / name
    for parent in {(directory / shard.path).parent for shard in wanted.shards}:
        parent.mkdir(parents=True, exist_ok=True)
    if stage is not None:
        wrong = stage(directory, wanted.shards)
    else:
        wrong = [shard for shard in wanted.shards if not right(directory / shard.path, shard, moved)]
        for shard in wrong:
            stage_shard(store, directory, shard, moved=moved, pace=pace)
    manifest.retire(directory)
    for shard in wrong:
        _aside(directory, shard).replace(directory / shard.path)
        files.sync_directory((directory / shard.path).parent)
    files.sync_directory(run.checkpoints)
    files.replace_file(directory / manifest.NAME, data)
    return Fetched(
        checkpoint=manifest.examine(directory, deep=False),
        fetched=len(wrong),
        kept=len(wanted.shards) - len(wrong),
    )


def stage_shard(store: Store, directory: Path, shard: Shard, *, moved: Moved, pace: Pace) -> None:
    """Put a verified copy of a shard beside its place in the checkpoint's directory, which must exist.

    Raises:
        StoreError: the copy cannot be read or is damaged.
        OSError: it cannot be written here.
    """
    aside = _aside(directory, shard)
    if not right(aside, shard, moved):
        _download(store, directory.name, shard, aside, moved=moved, pace=pace)


def _manifest(store: Store, name: str) -> tuple[Manifest, bytes]:
    data = store.manifest(name)
    if data is None:
        raise ManifestError(Message("storage.incomplete"))
    found = manifest.decode(data)
    if found.facts.get("copy_name", checkpoint_name(found.step, found.attempt, found.generation)) != name:
        raise ManifestError(Message("manifest.other_checkpoint"))
    return found, data


def _aside(directory: Path, shard: Shard) -> Path:
    path = directory / shard.path
    return path.with_name(f".{path.name}.{shard.xxh3}")


def _digest(chunks: Iterable[bytes], moved: Moved = lambda _: None) -> str:
    state = xxhash.xxh3_64()
    for data in chunks:
        state.update(data)
        moved(len(data))
    return state.hexdigest()


def right(path: Path, shard: Shard, moved: Moved = lambda _: None) -> bool:
    try:
        if path.stat().st_size != shard.size:
            return False
        with path.open("rb") as file:
            return _digest(iter(lambda: file.read(PIECE), b""), moved) == shard.xxh3
    except OSError:  # not there, or the disk cannot read it any more: it is replaced
        return False


def _download(store: Store, name: str, shard: Shard, path: Path, *, moved: Moved, pace: Pace) -> None:
    for _ in range(_TRIES):
        state = xxhash.xxh3_64()
        with path.open("wb") as file:
            for data in _contents(store, name, shard, pace):
                state.update(data)
                file.write(data)
                moved(len(data))
            file.flush()
            os.fsync(file.fileno())
        if state.hexdigest() == shard.xxh3:
            return
        path.unlink()
    why = Message("storage.download_corrupt", where=store.where, name=name, path=shard.path, tries=_TRIES)
    raise StoreError(Trouble.CORRUPT, why)


def _wrong(store: Store, name: str, shards: tuple[Shard, ...]) -> str:
    pace = Pace(0.0, clock=float, wait=float)
    for shard in shards:
        if _digest(_contents(store, name, shard, pace)) != shard.xxh3:
            return Message("manifest.checksum", path=shard.path)
    return ""


def _contents(store: Store, name: str, shard: Shard, pace: Pace) -> Iterator[bytes]:
    def read(piece: Piece) -> bytes:
        pace.take(piece.size)
        return store.read(name, piece)

    for _, data in ahead(store.workers, read, pieces(shard)):
        yield data
