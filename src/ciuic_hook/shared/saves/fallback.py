"""A second durable place for the entries that a resume needs, in case they never reach the run's ledger.

Each file holds entries of one training, and is named after the last of them.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from functools import partial

from ciuic_hook.shared.atomic import replace_file
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.ledger import (
    Kind,
    LedgerEntry,
    avoided_saves,
    entry_from,
    entry_names,
    entry_path,
    of_kind,
)
from ciuic_hook.shared.saves.protection import Protection, damaged, names_in, remove_copies
from ciuic_hook.shared.saves.records import ENTRIES, own_stores, write_in_store

_KEPT = 3  # saves of a training


def store_entries(run_directory: str, entries: list[LedgerEntry]) -> bool:
    """Whether a store took them. Give the first start first: the ledger most likely knows its folder."""
    folders, write = [item.folder for item in entries], partial(_write, run_directory, entries)
    return bool(write_in_store(run_directory, folders, ENTRIES, entries[-1].training, write))


def _write(run_directory: str, entries: list[LedgerEntry], parent: str) -> None:
    content = json.dumps({"run": unique_name(run_directory), "entries": [*map(asdict, entries)]})
    replace_file(entry_path(parent, entries[-1].name), content.encode(), durable=True)
    names = entry_names(parent)
    saves = sorted(name.removesuffix(Kind.SAVED.value) for name in names if name.endswith(Kind.SAVED.value))
    for name in names:
        if len(saves) > _KEPT and name < saves[-_KEPT]:
            with contextlib.suppress(OSError):
                os.unlink(entry_path(parent, name))


def unrecorded(run_directory: str, folders: Iterable[str], known: list[LedgerEntry]) -> list[LedgerEntry]:
    """What the stores at `folders` add to `known`, the oldest first.

    A save counts if no later one of its training is known, and its files or their protected copy have the recorded stamps.
    """
    names, protection = {item.name for item in known} | avoided_saves(known), Protection(run_directory)
    newest = {item.training: item.name for item in of_kind(known, Kind.SAVED)}

    def counts(item: LedgerEntry) -> bool:
        if item.kind in {Kind.SAVING, Kind.SAVED} and item.name < newest.get(item.training, ""):
            return False
        with contextlib.suppress(OSError):
            return item.kind is not Kind.SAVED or bool(
                item.files and not (damaged(item) and damaged(item, protection.find(item)))
            )
        return False

    found = {item.name: item for item in _read(run_directory, folders, names)}
    return [found[name] for name in sorted(found.keys() - names) if counts(found[name])]


def discard_entries(run_directory: str, folders: Iterable[str], only: LedgerEntry | None = None) -> None:
    for store in own_stores(run_directory, folders):
        for training in [only.training] if only else names_in(os.path.join(store, ENTRIES)):
            remove_copies(store, training, lambda name: not only or name.startswith(only.name), ENTRIES)


def _read(run_directory: str, folders: Iterable[str], known: set[str]) -> Iterator[LedgerEntry]:
    for store in own_stores(run_directory, folders):
        for training in names_in(os.path.join(store, ENTRIES)):
            parent = os.path.join(store, ENTRIES, training)
            for name in entry_names(parent) - known if os.path.isdir(parent) else ():
                skipped = contextlib.suppress(OSError, ValueError, KeyError, TypeError)
                with skipped, open(entry_path(parent, name), "rb") as file:
                    if (content := json.load(file))["run"] == unique_name(run_directory):
                        yield from [*map(entry_from, content["entries"])]
