"""A custom script's checkpoint as a copy: its name in a store, and what its manifest says of its origin."""

import json
from typing import Annotated, Literal

import xxhash
from pydantic import BaseModel, StringConstraints, ValidationError

from ciuic.config import RunConfig
from ciuic.formats.checkpoints.manifest import Manifest, ManifestError
from ciuic.formats.layout import RunDir, checkpoint_name
from ciuic.messages import Message
from ciuic.replicas.store import Store
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, of_kind

_Word = Annotated[str, StringConstraints(pattern=r"^[\w-]{0,200}$")]  # it becomes part of a path


class Fact(BaseModel):
    """The fields of an entry that a store may supply."""

    kind: Literal["started", "finished", "saved"]
    training: _Word
    framework: _Word
    signature: str
    folder: str
    path: str
    step: int | None
    reason: str
    rewritten: bool


class Origin(BaseModel):
    """`Manifest.facts`. `earlier` lets a new run recognize the trainings; `changed` has the files' times."""

    copy_name: str
    directory: str
    command: str
    save: Fact
    earlier: list[Fact]
    changed: dict[str, int]


def copy_name(save: LedgerEntry) -> str:
    """Steps may repeat or be unknown, so the serial tells the saves of a generation apart."""
    return f"{checkpoint_name(max(0, save.step or 0), *save.at)}-s{save.serial:020d}"


def age(name: str) -> str:
    """Sorts the names of copies by time."""
    return name.partition("-a")[2]


def copies_in(store: Store) -> list[str]:
    """The names of a custom script's copies, complete or not, the newest first."""
    return sorted((name for name in store.names() if "-s" in name), key=age, reverse=True)


def counts(name: str, entries: list[LedgerEntry], newest: LedgerEntry) -> bool:
    """Whether a copy has no sign of NaN. A doubt has the generation and serial of its checkpoint."""
    doubted = {age(copy_name(item)) for item in of_kind(entries, Kind.DOUBTED)}
    return age(name) <= age(copy_name(newest)) and age(name) not in doubted


def command_digest(run: RunDir, config: RunConfig) -> str:
    """The same for each submission of a command."""
    words = [word.replace(str(run.path), "") for word in config.job.command]
    return xxhash.xxh3_64_hexdigest(json.dumps(words).encode())


def origin_of(manifest: Manifest) -> Origin:
    try:
        return Origin.model_validate(manifest.facts)
    except ValidationError:
        raise ManifestError(Message("copies.no_origin")) from None
