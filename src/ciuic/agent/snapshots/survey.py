"""What the servers of an attempt hold, and the search for a snapshot whose files all pass a check."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from ciuic.agent.snapshots.peers import Peers
from ciuic.formats.decoding import from_json
from ciuic.formats.snapshots.choice import Criteria, Inventory, choose
from ciuic.formats.snapshots.records import Search
from ciuic.formats.snapshots.wire import Fields


class Survey:
    """One search of the servers' inventories. `results`: snapshot name → file → its holder's reply to the check."""

    def __init__(self, peers: Peers, members: tuple[str, ...]) -> None:
        self.inventories: dict[str, Inventory] = {}
        self.results: dict[str, Fields] = defaultdict(dict)
        self._silent: set[str] = set()
        self._peers, self._members = peers, members

    def collect(self, nodes: Iterable[str], request: Fields) -> None:
        """The inventories of those nodes that have not been asked yet."""
        new = [node for node in nodes if node not in self.inventories and node not in self._silent]
        for node, reply in self._peers.ask_all(dict.fromkeys(new, request)).items():
            if "error" in reply:
                self._silent.add(node)
            else:
                self.inventories[node] = from_json(Inventory, reply)

    def choose(self, criteria: Criteria, *, taken: bool = False) -> Search:
        return choose(self.inventories, criteria, self._members, silent=self._silent, taken=taken)

    def check(self, search: Search, request: Fields) -> list[Fields]:
        """Have the best holder of each file that has not passed yet serve the request. Empty if all have passed.

        Otherwise these are the replies, and what they tell of damaged copies and silent nodes changes the next choice.
        """
        assert search.found is not None
        name, work = search.found.name, defaultdict(list)
        for file, holders in search.found.holders.items():
            if file not in self.results[name]:
                work[holders[0]].append(file)
        replies = self._peers.ask_all({n: {**request, "name": name, "files": work[n]} for n in work})
        for node, reply in replies.items():
            if "error" in reply:
                self._silent.add(node)
                del self.inventories[node]
                continue
            self.results[name].update(reply["passed"])
            failed = {(name, file) for file in work[node] if file not in reply["passed"]}
            inventory = self.inventories[node]
            self.inventories[node] = replace(inventory, damaged=inventory.damaged | failed)
        return list(replies.values())
