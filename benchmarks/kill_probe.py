"""Runs in the workers and snapshot servers of random_kills.py: a file PHASE-PID-NUMBER exists while a phase lasts."""

import itertools
import os
from pathlib import Path
from typing import Any

_numbers = itertools.count()


def _show(folder: str, phase: str, owner: Any, *names: str) -> None:
    for name in names:

        def wrapper(*arguments: Any, _plain: Any = getattr(owner, name), **options: Any) -> Any:  # noqa: B008
            marker = Path(folder, f"{phase}-{os.getpid()}-{next(_numbers)}")
            marker.touch()
            try:
                return _plain(*arguments, **options)
            finally:
                marker.unlink()

        setattr(owner, name, wrapper)


def in_worker(folder: str) -> None:
    import ciuic.trainer.preload  # noqa: F401
    from ciuic.trainer.checkpointing.manager import Checkpoints
    from ciuic.trainer.checkpointing.memory.snapshots import EngineSnapshots

    _show(folder, "snapshot", EngineSnapshots, "_write")
    _show(folder, "restore", Checkpoints, "_load_same")


def in_server(folder: str) -> None:
    from ciuic.agent.snapshots.replication import Replication
    from ciuic.agent.snapshots.restoring import RestoreHandlers
    from ciuic.agent.snapshots.writing import Writing

    _show(folder, "snapshot", Writing, "_hash")
    _show(folder, "replication", Replication, "_transfer", "_receive")
    _show(folder, "restore", RestoreHandlers, "find", "_verify", "_fetch")
