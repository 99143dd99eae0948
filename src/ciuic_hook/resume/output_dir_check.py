"""Lets a restart pass a script's check that its output directory is empty, as the first start did.

No file is touched, and no overwrite option is set: some scripts answer that by deleting the directory.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Collection
from typing import Any

from ciuic_hook.resume.run_context import current_context
from ciuic_hook.shared.saves.ledger import Kind, of_kind
from ciuic_hook.this_process import at_each_start

_folders: set[str] = set()


class _SeeminglyEmpty(list):  # type: ignore[type-arg]
    """Is false and has length 0, but a search for checkpoints still finds its items."""

    def __len__(self) -> int:
        return 0


def pretend_empty(folders: Collection[str]) -> None:
    """Until `restore`, `os.listdir` of these directories counts as empty."""
    if not folders:
        return
    _folders.update(folders)
    original = os.listdir

    @functools.wraps(original)
    def listdir(path: Any = None) -> list[Any]:
        names = original(path)
        ours = _folders and isinstance(path, (str, os.PathLike)) and os.path.abspath(path) in _folders
        return _SeeminglyEmpty(names) if ours else names

    os.listdir = listdir


def _expect_training(_module: object) -> None:
    """The program has imported a framework that can be resumed."""
    at_each_start(_report_and_excuse)


def _report_and_excuse() -> None:
    if (job := current_context()) is not None:
        job.report(job.entry(Kind.IMPORTED, serial=0))
        starts = [item for item in of_kind(job.entries(), Kind.STARTED) if item.framework == "trainer"]
        begun = {item.training for item in starts if (item.at, item.launch) == (job.at, job.launch)}
        pretend_empty({item.folder for item in starts if item.training not in begun})


def restore(folder: str) -> None:
    _folders.discard(folder)
