"""The copies of a run's checkpoints as `ciuic checkpoints` shows them: asked at the places, not remembered."""

import os
from typing import Literal

from typing_extensions import TypedDict

from ciuic_hook._run_name import unique_name
from contract.checkpoints.manifest import Checkpoint, in_lineage, read_resumes
from contract.config import read_resolved
from contract.copies.fetch import examine
from contract.copies.store import StoreError
from contract.copies.target import Kind, open_store, wanted
from contract.layout import RunDir, parse_checkpoint_name
from contract.messages import Message
from contract.messages.coded import Coded
from contract.snapshots.records import FLUSHED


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
            rows += [_row(kind, item, store.where, resumes, now) for item in found]
        except StoreError as error:
            unreadable.append(
                UnreadableStore(where=kind.value, trouble=error.trouble.value, reason=str(error))
            )
    return rows, unreadable


def _row(
    kind: Kind, item: Checkpoint, where: str, resumes: dict[tuple[int, int], int], now: float
) -> CheckpointRow:
    what = item.manifest
    custom = "-s" in item.path.name  # its steps need not be in order
    current = custom or in_lineage(item.step, (item.attempt, item.generation), resumes)
    return {
        "where": kind.value,
        "step": item.step,
        "attempt": item.attempt,
        "generation": item.generation,
        "path": f"{where.rstrip('/')}/{item.path.name}",
        "complete": what is not None,
        "valid": item.valid and current,
        "reason": item.reason or ("" if current else Message("daemon.replica_rolled_back")),
        "bytes": what.size if what else None,
        "age_s": round(max(0.0, now - what.saved_at), 1) if what and what.saved_at else None,
        "world_size": what.world_size if what else None,
        "val_loss": what.val_loss if what else None,
        "from_snapshot": bool(what and what.facts.get(FLUSHED)),
    }
