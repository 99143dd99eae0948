"""A run's checkpoints and their copies as `ciuic checkpoints` shows them: asked at the places, not remembered."""

import os
from pathlib import Path
from typing import Literal

from typing_extensions import TypedDict

from ciuic.config import read_resolved
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Checkpoint, directories, in_lineage, read_resumes
from ciuic.formats.layout import RunDir, parse_checkpoint_name
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.messages import Message
from ciuic.messages.coded import Coded
from ciuic.replicas.fetch import examine
from ciuic.replicas.store import StoreError
from ciuic.replicas.target import open_store, wanted
from ciuic_hook.shared.run_name import unique_name


class CheckpointRow(Coded):
    where: str
    step: int
    attempt: int
    generation: int
    path: str
    complete: bool
    valid: bool
    reason: str
    bytes: int | None
    age_s: float | None
    world_size: int | None
    val_loss: float | None
    from_snapshot: bool


class UnreadableStore(Coded):
    where: str
    trouble: str
    reason: str


class CheckpointsOutput(TypedDict):
    version: Literal[1]
    run: str
    checkpoints: list[CheckpointRow]
    unreadable: list[UnreadableStore]


def local_rows(run: RunDir, *, deep: bool, now: float) -> list[CheckpointRow]:
    """One row a directory. Size and age of one that is not complete are those of what is there of it."""
    resumes, rows = read_resumes(run), []
    for item in (manifest.examine(directory, deep=deep) for directory in directories(run)):
        row = _row("local", item, str(item.path.parent), resumes, now)
        if row["age_s"] is None:
            row["bytes"], changed = _on_disk(item.path)
            row["age_s"] = _age_s(changed, now)
        rows.append(row)
    return rows


def copy_rows(run: RunDir, *, deep: bool, now: float) -> tuple[list[CheckpointRow], list[UnreadableStore]]:
    """(a row for each copy, newest first; a row for each place that does not answer). Ages are those of the original."""
    config = read_resolved(run.config)
    resumes = read_resumes(run)
    rows, unreadable = [], []
    for kind in wanted(config):
        try:
            store = open_store(config, kind, unique_name(run.path), os.environ)
            names = sorted(
                store.names(), key=lambda name: parse_checkpoint_name(name) or (0, 0, 0), reverse=True
            )
            found = [examine(store, name, deep=deep) for name in names]
            rows += [_row(kind.value, item, store.where, resumes, now) for item in found]
        except StoreError as error:
            unreadable.append(
                UnreadableStore(where=kind.value, trouble=error.trouble.value, reason=str(error))
            )
    return rows, unreadable


def _row(
    kind: str, item: Checkpoint, where: str, resumes: dict[tuple[int, int], int], now: float
) -> CheckpointRow:
    what = item.manifest
    custom = "-s" in item.path.name  # its steps need not be in order
    current = custom or in_lineage(item.step, (item.attempt, item.generation), resumes)
    return {
        "where": kind,
        "step": item.step,
        "attempt": item.attempt,
        "generation": item.generation,
        "path": f"{where.rstrip('/')}/{item.path.name}",
        "complete": what is not None,
        "valid": item.valid and current,
        "reason": item.reason or ("" if current else Message("daemon.replica_rolled_back")),
        "bytes": what.size if what else None,
        "age_s": _age_s(what.saved_at, now) if what else None,
        "world_size": what.world_size if what else None,
        "val_loss": what.val_loss if what else None,
        "from_snapshot": bool(what and what.facts.get(FLUSHED)),
    }


def _age_s(at: float, now: float) -> float | None:
    return round(max(0.0, now - at), 1) if at else None


def _on_disk(directory: Path) -> tuple[int, float]:
    """(bytes in files, when something last changed there, UTC seconds)."""
    size, changed = 0, 0.0
    for path in (directory, *directory.rglob("*")):
        try:
            status = path.stat()
        except OSError:  # removed meanwhile
            continue
        size += status.st_size if path.is_file() else 0
        changed = max(changed, status.st_mtime)
    return size, changed
