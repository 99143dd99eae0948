"""Where the ranks' records of a script's saves lie: beside the protected copies, in a folder for each save."""

from __future__ import annotations

import os
import shutil

from ciuic_hook.resume._access import make_private

PROTECTED, RECORDS = "protected", "records"
_KEPT = 3


def stores(run_directory: str, folder: str) -> list[str]:
    """The places for what ciuic keeps of the checkpoints in `folder`. A container may not see the first."""
    hidden = f".ciuic-{os.path.basename(run_directory)}"
    beside = os.path.join(os.path.dirname(folder), hidden)
    return [os.path.join(run_directory, PROTECTED), beside, os.path.join(folder, hidden)]


def find_record(run_directory: str, folder: str, training: str, name: str) -> str:
    """Empty if there is none. Records are unpickled, and anyone may be able to write beside an output."""
    for number, store in enumerate(stores(run_directory, folder) if name else ()):
        place = os.path.join(store, RECORDS, training, name)
        if os.path.isdir(place) and (not number or os.lstat(store).st_uid == os.getuid()):
            return place
    return ""


def new_record(run_directory: str, folder: str, training: str, name: str, *, prune: bool) -> str:
    """Its folder, which does not exist yet. `prune`: remove old ones."""
    for store in stores(run_directory, folder):
        if os.access(os.path.dirname(store), os.W_OK):
            make_private(store)
            os.makedirs(parent := os.path.join(store, RECORDS, training), exist_ok=True)
            for old in (
                sorted(item for item in os.listdir(parent) if item < name)[: 1 - _KEPT] if prune else ()
            ):
                shutil.rmtree(os.path.join(parent, old), ignore_errors=True)
            return os.path.join(parent, name)
    raise OSError(f"no writable directory beside {folder}")
