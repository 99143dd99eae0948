"""The recent history of each node: the worst status of its ranks, sampled every few seconds."""

from collections import OrderedDict
from typing import Any

from ciuic.supervisor.dashboard.ranks import worse, worst_of_nodes
from ciuic.supervisor.view.last_poll import PollResult

_COLUMNS = 120  # as they were seen: twenty minutes
_OLD_S, _OLD = 120.0, 240  # before them so many columns of so long each: eight hours


class NodeHistory:
    """One run's node statuses over time; reset when its nodes change. Old columns merge to the worst status."""

    def __init__(self) -> None:
        self._nodes: tuple[str, ...] = ()
        self._columns: OrderedDict[str, str] = OrderedDict()
        self._old: OrderedDict[str, str] = OrderedDict()

    def add(self, shown: PollResult) -> None:
        """One poll. One without workers is a column without letters."""
        nodes, letters = worst_of_nodes(shown.observation, shown.verdict, shown.config)
        if nodes and nodes != self._nodes:
            self._nodes = nodes
            self._columns.clear()
            self._old.clear()
        if self._nodes:
            self._columns[str(int(shown.at))] = letters if nodes else ""
        while len(self._columns) > _COLUMNS:
            self._join(*self._columns.popitem(last=False))

    def _join(self, at: str, letters: str) -> None:
        place = str(int(int(at) // _OLD_S * _OLD_S))
        self._old[place] = worse(self._old.get(place, ""), letters)
        while len(self._old) > _OLD:
            self._old.popitem(last=False)

    def picture(self) -> dict[str, Any]:
        """Time of a column → its letters; older columns stand for two minutes."""
        return {"nodes": list(self._nodes), "columns": {**self._old, **self._columns}}
