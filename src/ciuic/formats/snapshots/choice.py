"""Which snapshots are complete and where their files are, given what each node holds. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ciuic.formats.checkpoints.manifest import Bounds
from ciuic.formats.decoding import Text
from ciuic.formats.layout import by_number
from ciuic.formats.snapshots.records import Located, Part, Search, Tier
from ciuic.messages import Message, code_of, join
from ciuic.messages.compose import aside
from ciuic_hook.shared.training.choice import Candidate, Rules, resolve

SAVES_OFTEN = "snapshot_program.saves_often"  # why snapshots that nobody needs were given up
_LISTED = 8


@dataclass(frozen=True, kw_only=True)
class Inventory:
    """What one node holds. `held` and `damaged` are pairs of snapshot name and file name.

    `freed`: why the node has given up its snapshots, if it has. `sizes`: of the held files, by `name/file`.
    """

    parts: tuple[Part, ...] = ()
    held: frozenset[tuple[str, str]] = frozenset()
    damaged: frozenset[tuple[str, str]] = frozenset()
    freed: Text = ""
    sizes: Mapping[str, int] = field(default_factory=dict, compare=False)

    def encode(self) -> dict[str, Any]:
        parts = [part.encode() for part in self.parts]
        return {**vars(self), "parts": parts, "held": list(self.held), "damaged": list(self.damaged)}


@dataclass(frozen=True, kw_only=True)
class Criteria:
    """Which snapshots count. Their writer (attempt, generation) is at least `since` and less than `before`."""

    before: tuple[int, int]
    since: tuple[int, int] = (0, 0)
    bounds: Bounds = field(default_factory=Bounds)
    skip_windows: Collection[tuple[int, int]] = ()
    resumes: Mapping[tuple[int, int], int] = field(default_factory=dict)
    newer_than: int = -1
    training: str = ""  # of a custom script

    def allow(self, part: Part) -> bool:
        """Apart from `newer_than`."""
        manifest = part.manifest
        writer = (manifest.attempt, manifest.generation)
        rules = Rules(self.before, self.bounds.min_step, self.bounds.max_step, self.resumes)
        lacking = set(self.skip_windows) - set(manifest.skip_windows)
        # A snapshot may lack a window that it has not reached. Position 0 means that it is not recorded.
        ahead = all(0 < manifest.position <= start for start, _ in lacking)
        return self.since <= writer and rules.allow(manifest.step, writer) and ahead


@dataclass(frozen=True, kw_only=True)
class _Candidate:
    name: str
    step: int
    parts: Mapping[int, Part]
    holders: Mapping[str, tuple[str, ...]]
    missing: tuple[int, ...]  # ranks

    @property
    def listed(self) -> Candidate:
        manifest = self.parts[min(self.parts)].manifest
        return Candidate(self.name, Tier.MEMORY, self.step, (manifest.attempt, manifest.generation))


def any_complete(inventories: Mapping[str, Inventory], criteria: Criteria) -> bool:
    """Whether these nodes hold a complete snapshot, even one that is not newer than `newer_than`."""
    return any(not candidate.missing for candidate in _candidates(inventories, criteria, ()))


def choose(
    inventories: Mapping[str, Inventory],
    criteria: Criteria,
    members: Sequence[str],
    *,
    silent: Collection[str] = (),
    taken: bool = False,
) -> Search:
    """The newest snapshot of which every file has a copy that is not known to be damaged.

    `silent`: nodes that did not answer. `taken`: snapshots are known to have existed.
    """
    candidates = _candidates(inventories, criteria, members)
    newer = [candidate for candidate in candidates if candidate.step > criteria.newer_than]
    listed, problems = {candidate.listed: candidate for candidate in newer}, []

    def load(chosen: Candidate) -> Located | None:
        problems.append(_damage(listed[chosen], inventories))
        return None if listed[chosen].missing else _locate(listed[chosen], members)

    if found := resolve(listed, Rules(), load):
        return Search(found=found, problem=join(problems))
    if any(problems) or not all(candidate.missing for candidate in candidates):
        return Search(problem=join(problems))
    if newer:
        best = min(newer, key=lambda candidate: len(candidate.missing))
        loss = Message("snapshot_server.incomplete", step=best.step, ranks=_listed(best.missing))
    elif taken and not any(inventory.parts for inventory in inventories.values()):
        loss = Message("snapshot_server.lost", nodes=_listed(inventories))
    else:
        return Search()
    freed = next((inventory.freed for inventory in inventories.values() if inventory.freed), "")
    if code_of(freed) == SAVES_OFTEN:
        return Search()
    unanswered = Message("snapshot_server.no_answer", nodes=_listed(silent)) if silent else ""
    return Search(problem=aside(loss, join([unanswered, freed])))


def _candidates(
    inventories: Mapping[str, Inventory], criteria: Criteria, members: Sequence[str]
) -> list[_Candidate]:
    """Newest first."""
    snapshots: dict[str, dict[int, Part]] = defaultdict(dict)
    copies: dict[tuple[str, str], list[str]] = defaultdict(list)
    for node, inventory in inventories.items():
        for part in inventory.parts:
            if part.manifest.facts.get("training", "") == criteria.training:
                snapshots[part.name][part.rank] = part
        for key in inventory.held - inventory.damaged:
            copies[key].append(node)
    found = []
    for name, parts in snapshots.items():
        first = parts[min(parts)]
        if not criteria.allow(first):
            continue
        size = first.manifest.world_size
        holders = {
            file: _best_first(copies[name, file], part, members, size)
            for part in parts.values()
            for file in part.files
        }
        missing = [r for r in range(size) if r not in parts or not all(map(holders.get, parts[r].files))]
        found.append(
            _Candidate(name=name, step=first.manifest.step, parts=parts, holders=holders, missing=(*missing,))
        )
    return sorted(found, key=lambda candidate: by_number(candidate.name), reverse=True)


def _best_first(nodes: Iterable[str], part: Part, members: Sequence[str], size: int) -> tuple[str, ...]:
    """The node that will read the file, then the one that wrote it, then other members."""
    reader = members[part.rank * len(members) // size] if members else ""
    if "training" in part.manifest.facts and part.node in members:
        reader = part.node
    return tuple(
        sorted(nodes, key=lambda node: (node != reader, node != part.node, node not in members, node))
    )


def _locate(candidate: _Candidate, members: Sequence[str]) -> Located:
    parts = [part for _, part in sorted(candidate.parts.items())]
    in_place = _same_nodes(parts, members) and all(
        candidate.holders[file][0] == part.node for part in parts for file in part.files
    )
    tier = Tier.MEMORY if in_place else Tier.PEER
    ranks = {file: part.rank for part in parts for file in part.files}
    return Located(
        name=candidate.name, manifest=parts[0].manifest, holders=candidate.holders, tier=tier, ranks=ranks
    )


def _same_nodes(parts: Sequence[Part], members: Sequence[str]) -> bool:
    """A script may place its ranks in any order, and on fewer nodes than it has."""
    nodes = list(dict.fromkeys(part.node for part in parts))
    return set(nodes) <= set(members) if "training" in parts[0].manifest.facts else nodes == list(members)


def _damage(candidate: _Candidate, inventories: Mapping[str, Inventory]) -> str:
    copies = [
        (node, file)
        for node, inventory in inventories.items()
        for name, file in inventory.damaged
        if name == candidate.name
    ]
    if not copies:
        return ""
    files = {file for _, file in copies}
    ranks = [rank for rank, part in candidate.parts.items() if not files.isdisjoint(part.files)]
    nodes = {node for node, _ in copies}
    return Message("snapshot_server.damaged", step=candidate.step, ranks=_listed(ranks), nodes=_listed(nodes))


def _listed(items: Iterable[object]) -> str:
    names = sorted(map(str, items), key=by_number)
    return ", ".join(names[:_LISTED]) + (", …" if len(names) > _LISTED else "")
