"""Commands and live settings that rank 0 receives through its shared-memory progress record."""

import logging
from collections.abc import Mapping
from typing import Any

from ciuic_hook.shared.progress import ProgressRecord

log = logging.getLogger(__name__)


class Orders:
    """Reads commands and live settings from the progress record. Each command id is handled only once."""

    def __init__(self, page: ProgressRecord) -> None:
        self._page = page
        self._sequence = 0
        self._done: set[str] = set()
        self._hot: Mapping[str, Any] = {}
        self._save = False
        self.profiles: list[dict[str, Any]] = []  # as of the last poll; the reader empties it

    def checkpoint_wanted(self) -> bool:
        """Whether an order to save now has come since the last call. One load when nothing has come."""
        self._poll()
        wanted, self._save = self._save, False
        return wanted

    def hot(self) -> Mapping[str, Any]:
        """The settings that were changed while the run trains, as this rank has heard of them."""
        self._poll()
        return self._hot

    def _poll(self) -> None:
        if self._page.orders_sequence() == self._sequence:
            return
        self._sequence, found = self._page.orders()
        hot = found.get("hot")
        self._hot = hot if isinstance(hot, dict) else {}
        for order in found.get("orders", []):
            identity, kind = str(order.get("id", "")), order.get("kind")
            if identity in self._done:
                continue
            self._done.add(identity)
            if kind == "checkpoint":
                log.info("order %s: checkpoint now", identity)
                self._save = True
            elif kind == "profile":
                self.profiles.append(order)
