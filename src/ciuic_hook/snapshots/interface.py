"""The snapshots of one training of a custom script, as an adapter uses them.

A snapshot is the framework's own checkpoint, which `StateAdapter.collect` returns as objects, and each rank's
record for the check of a resume. `taker` hands both to the node's server, at the steps that `schedule` selects.
After a restart, `loader` gets them back and shows the checkpoint as a path, which the framework's own code loads.

Every rank calls each operation, in the order below and at the same steps.
"""

from __future__ import annotations

from typing import Any

from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.snapshots.schedule import Boundary
from ciuic_hook.snapshots.loader import Loaded, SnapshotLoader
from ciuic_hook.snapshots.taker import SnapshotTaker

_CLOSING = "closing a loaded snapshot"


class TrainingSnapshots:
    """Loads and takes a training's snapshots. At most one is open, and only until the first step has ended."""

    def __init__(self, loader: SnapshotLoader, taker: SnapshotTaker) -> None:
        self._loader, self._taker = loader, taker
        self._stepped = False

    def open(self) -> Loaded | None:
        """Before the framework loads. All ranks get the same snapshot, or none: then the checkpoint on disk applies."""
        return self._loader.open()

    def began(self, step: int, *, on_disk: bool) -> dict[str, Any]:
        """After the load and its check. Returns where the state came from, and why no snapshot was used."""
        attempt(_CLOSING, self._loader.close_large_files)
        return self._loader.source(step, on_disk=on_disk)

    def between_steps(self, step: int, boundary: Boundary = Boundary.PLAIN) -> None:
        """Wherever the framework can continue exactly. The state may change again once it returns.

        It raises only what the program's next collective would: that another rank is gone.
        """
        if not self._stepped:
            self._stepped = True
            attempt(_CLOSING, self._loader.close)
        self._taker.between_steps(step, boundary)

    def close(self) -> None:
        """When the training returns or raises. The node keeps the last snapshot."""
        attempt(_CLOSING, self._loader.close)
        self._taker.close()
