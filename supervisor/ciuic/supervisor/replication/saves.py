"""A custom script's checkpoints as the copier's source."""

import contextlib
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.formats.checkpoints.manifest import Checkpoint, Manifest, ManifestError, Shard, decode, digest_file
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.replicas.saves import Fact, Origin, age, command_digest, copies_in, copy_name, counts
from ciuic.replicas.store import Store, StoreError, Trouble
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, trusted_saves
from ciuic_hook.shared.saves.protection import Protection, damaged


@contextlib.contextmanager
def pinned(run: RunDir, save: LedgerEntry, holder: str) -> Iterator[Path]:
    """A directory with the files of `save`, as links of our own: the program's next save removes the others."""
    protection, pin = Protection(str(run.path)), replace(save, training=holder)
    place = protection.intact(save) or save.folder
    protection.release(holder, [save.folder])
    try:
        with contextlib.suppress(OSError):  # without links, a change is still noticed
            protection.check_room(pin)
            protection.keep(pin, link=True, source=place)
        yield Path(protection.find(pin) or place)
    finally:
        protection.release(holder, [save.folder])


def described(
    run: RunDir, config: RunConfig, entries: list[LedgerEntry], save: LedgerEntry, place: Path
) -> Checkpoint:
    """The files in `place` with a manifest. Raises StoreError unless they are those that were recorded."""
    names = [] if damaged(save, str(place)) else sorted(save.files)
    shards = [Shard(path=name, size=save.files[name][0], xxh3=digest_file(place / name)) for name in names]
    if not shards or damaged(save, str(place)):
        raise StoreError(Trouble.SOURCE, Message("copies.unseen", path=save.path))
    earlier = {
        (item.kind, item.training, item.folder): item
        for item in entries
        if item.kind in {Kind.STARTED, Kind.FINISHED} and item.name < save.name
    }
    origin = Origin(
        copy_name=copy_name(save),
        directory=str(run.path),
        command=command_digest(run, config),
        save=_fact(save),
        earlier=[_fact(item) for item in earlier.values()],
        changed={name: changed for name, (_, changed) in save.files.items()},
    )
    step = max(0, save.step or 0)
    manifest = Manifest(
        run=unique_name(run.path),
        step=step,
        attempt=max(1, save.attempt),  # 0: taken over from another run
        generation=max(1, save.generation),
        world_size=max(1, config.job.world_size),
        tokens=0,
        position=0,
        shards=tuple(shards),
        saved_at=max(origin.changed.values()) / 1e9,
        facts=origin.model_dump(),
    )
    try:
        decode(manifest.encode())
    except (ManifestError, UnicodeError) as error:  # a file name that could not be restored
        raise StoreError(Trouble.SOURCE, str(error)) from None
    return Checkpoint(
        path=place, step=step, attempt=save.attempt, generation=save.generation, manifest=manifest, reason=""
    )


def retained(run: RunDir, store: Store, entries: list[LedgerEntry], save: LedgerEntry, keep: int) -> set[str]:
    """The newest copies, and one no newer than the oldest protected checkpoint: later ones may yet prove NaN."""
    good = [name for name in copies_in(store) if counts(name, entries, save) and store.manifest(name)]
    finite = next(filter(Protection(str(run.path)).find, trusted_saves(entries, save.training)), save)
    return {*good[:keep], *[name for name in good if age(name) <= age(copy_name(finite))][:1]}


def _fact(entry: LedgerEntry) -> Fact:
    return Fact.model_validate({**asdict(entry), "kind": entry.kind.value})
