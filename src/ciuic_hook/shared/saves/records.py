"""Where the ranks' records of a script's saves lie: beside the protected copies, in a folder for each save."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator

from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.access import make_private
from ciuic_hook.shared.saves.ownership import owner_of

PROTECTED, RECORDS, ENTRIES = "protected", "records", "entries"
_KEPT = 3


def stores(run_directory: str, folder: str) -> list[str]:
    """The places for what ciuic keeps of the checkpoints in `folder`. A container may not see the first."""
    hidden = f".ciuic-{unique_name(run_directory)}"
    beside = os.path.join(os.path.dirname(folder), hidden)
    return [os.path.join(run_directory, PROTECTED), beside, os.path.join(folder, hidden)]


def own_stores(run_directory: str, folders: Iterable[str]) -> Iterator[str]:
    """Those that exist and belong to the user: anyone may be able to write beside an output."""
    return (store for store in _stores_of(run_directory, folders) if _is_own(run_directory, store))


def _stores_of(run_directory: str, folders: Iterable[str]) -> Iterable[str]:
    found = (store for folder in folders if folder for store in stores(run_directory, folder))
    return dict.fromkeys([os.path.join(run_directory, PROTECTED), *found])


def _is_own(run_directory: str, store: str) -> bool:
    with contextlib.suppress(OSError):
        owner = owner_of(store, follow_symlinks=False)
        return owner == os.getuid() or store == os.path.join(run_directory, PROTECTED)
    return False


def write_in_store(
    run_directory: str, folders: Iterable[str], part: str, training: str, write: Callable[[str], object]
) -> str:
    """Call `write` with the training's directory in each store until it succeeds. That directory, or ""."""
    for store in _stores_of(run_directory, folders):
        with contextlib.suppress(OSError):
            if os.access(os.path.dirname(store), os.W_OK):
                make_private(store)
            if _is_own(run_directory, store):
                os.makedirs(parent := os.path.join(store, part, training), exist_ok=True)
                write(parent)
                return parent
    return ""


def find_record(run_directory: str, folder: str, training: str, name: str) -> str:
    """Empty if there is none. Records are unpickled."""
    places = (os.path.join(store, RECORDS, training, name) for store in own_stores(run_directory, [folder]))
    return next(filter(os.path.isdir, places), "") if name else ""


def new_record(run_directory: str, folder: str, training: str, name: str, *, prune: bool) -> str:
    """Its folder, which does not exist yet. `prune`: remove old ones."""
    if not (parent := write_in_store(run_directory, [folder], RECORDS, training, _probe)):
        raise OSError(f"no writable directory beside {folder}")
    for old in sorted(item for item in os.listdir(parent) if item < name)[: 1 - _KEPT] if prune else ():
        shutil.rmtree(os.path.join(parent, old), ignore_errors=True)
    return os.path.join(parent, name)


def _probe(directory: str) -> None:
    """A full disk passes `os.access`, and may even take new directories."""
    with tempfile.TemporaryFile(dir=directory) as file:
        file.write(bytes(4096))
