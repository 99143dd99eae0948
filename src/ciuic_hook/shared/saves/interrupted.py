"""Checkpoints whose `on_save` callbacks were running when the program ended."""

from __future__ import annotations

from dataclasses import replace

from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry
from ciuic_hook.shared.saves.protection import stamps

EDITED = "edited"  # in the source of a save: callbacks have changed its files
INTERRUPTED = "interrupted"  # the same: they have not returned


def complete_saves(entries: list[LedgerEntry]) -> list[LedgerEntry]:
    """The missing SAVED entries of those that count: callbacks have changed neither them nor an earlier one."""
    saves = [item for item in entries if item.kind in {Kind.SAVING, Kind.SAVED}]
    edited = {item.training for item in saves if item.source.get(EDITED)}
    newest = {item.training: item for item in saves if item.training not in edited}
    return [
        replace(item, kind=Kind.SAVED, serial=item.serial + 1, source={**item.source, INTERRUPTED: True})
        for item in newest.values()
        if item.kind is Kind.SAVING and item.files and item.files == stamps(item.folder, [item.path])
    ]
