"""What has changed in a training's objects since it began: recorded with a save, and compared after the load."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from ciuic_hook.shared.verification.tensors import checksums, differing, local, same, sample
from ciuic_hook.verification import reachable as kinds
from ciuic_hook.verification.attributes import MODES
from ciuic_hook.verification.iterators import Iterators
from ciuic_hook.verification.made import CreatedObjects
from ciuic_hook.verification.pickles import load_plain
from ciuic_hook.verification.reachable import Node, Path, Reachable
from ciuic_hook.verification.restoring import Restorer

Record = dict[str, Any]
_NONE = (None,)
_SUMMED = 64 << 20  # bytes
_NO_STATE = {kinds.HANDLE, kinds.IGNORED}


class State:
    """Tracks what a training changes. Create it before the callbacks that begin one, and call `begin` after them.

    Tensors that those make count as changed, since they may be copies of the weights. Other values are settings.
    """

    def __init__(self, describe: Callable[[Collection[Path] | None], Reachable]) -> None:
        self._describe = describe
        live = describe(None)
        self._samples: dict[Any, Any] = sample(live.tensors)
        self._nodes, self._data = live.nodes, live.data
        self._latest = live.nodes
        self._versions: dict[Path, int] = {}
        self._sums: dict[Path, int] = {}
        self._glances, self._made = live.glances, CreatedObjects(live)
        self._changed: set[Path] = set()
        self._doubtful: set[Path] = set()  # changed, but not read
        self.absent: set[Path] = set()  # recorded tensors that the last comparison has not found
        self._kept: set[Path] = set()  # the user has changed them
        self._initial: dict[Path, Node] = {}  # the values with which the first start began
        self.iterators = Iterators({})

    def begin(self) -> None:
        live = self._describe(None)
        samples: dict[Any, Any] = sample(live.tensors)
        self._changed = {
            path
            for path, it in samples.items()
            if not (path in self._samples and same(self._samples[path], it))
            and not (
                path in live.variables and _is_too_large(live.tensors[path])
            )  # data that the script loads
        }
        self._nodes, self._data, self._samples = live.nodes, live.data, samples
        self._initial = {
            path: node for path, node in live.nodes.items() if node[0] == kinds.VALUE and path[-1] != MODES
        }
        self._glances, self._made = live.glances, CreatedObjects(live)
        self.iterators = Iterators({path: live.objects[path] for path in live.places})
        self._versions = {path: _version(item) for path, item in live.tensors.items()}
        self._sums = checksums({at: it for at, it in live.tensors.items() if _is_summed(at, it, live)})

    def record(self) -> tuple[Record, dict[Path, Any]]:
        """The fingerprint with the plain values, and the changed tensors."""
        live, changed = self._describe(self._data), self._changed
        if awake := {path for path in live.passed - self._doubtful if self._has_moved(path, live)}:
            live = self._describe(self._data - awake)  # it is no data, so it gets the higher limit
        self._data, self._latest = live.data, live.nodes
        self._doubtful |= {path for path in live.glances if self._has_moved(path, live)}
        changed.intersection_update(live.nodes)
        sums = checksums({at: live.tensors[at] for at in (self._sums.keys() & live.tensors.keys()) - changed})
        changed.update(path for path, value in sums.items() if value != self._sums[path])
        # A GPU's sum is weaker than a checksum, and does not replace the samples.
        samples = {
            at: self._samples[at] for at in sums.keys() - changed if live.tensors[at].device.type == "cpu"
        }
        samples.update(sample({at: it for at, it in live.tensors.items() if at not in samples}))
        for path, node in live.nodes.items():
            if path not in changed and (
                node != self._nodes.get(path)
                or samples.get(path) != self._samples.get(path)
                or (node[0] == kinds.TENSOR and _version(live.tensors[path]) != self._versions.get(path))
            ):
                changed.add(path)
        tensors = {path: item for path, item in live.tensors.items() if path in changed}
        needed = changed | {path[:depth] for path in changed for depth in range(2, len(path))}
        unsummed = (at for at, it in live.tensors.items() if _is_too_large(it) and at not in changed)
        return {
            "nodes": {path: it for path, it in live.nodes.items() if path in needed or path in samples},
            "changed": needed,
            "samples": samples,
            "initial": {at: it for at, it in self._initial.items() if at in changed or type(it[1]) is float},
            "iterators": [path for path, place in live.places.items() if place.parts],
            "places": self.iterators.record(live.places),
            "data": self._data,
            "made": self._made.record(live, changed),
            "doubtful": self._doubtful,
            "lost": self._doubtful & live.passed | self.iterators.lost,
            "unchecked": [*live.passed, *unsummed],
            "bookkeeping": live.bookkeeping,
        }, tensors

    def _has_moved(self, path: Path, live: Reachable) -> bool:
        """What is new and can be pickled or compared needs no doubt."""
        known = path in self._glances or path in live.passed or live.nodes.get(path, _NONE)[0] != kinds.OPAQUE
        return known and live.glances.get(path) != self._glances.get(path)

    def is_fixed(self, path: Path, tensor: Any) -> bool:
        """Whether it has had this shape from the start."""
        part = local(tensor)
        return part is not None and self._nodes.get(path, _NONE)[1:2] == ((*part.shape,),)

    def is_made(self, path: Path) -> bool:
        """Whether the tensor belongs to a module or layer that the training has made."""
        return path not in self._nodes and self._latest.get(path, _NONE)[-1] in {"parameter", "buffer"}

    def continue_from(self, record: Record, earlier: Record, step: int, *, by_user: bool = True) -> set[Path]:
        """Returns the values that the user has changed. The program may itself have loaded those of `earlier`.

        Without `by_user`, the program has drawn them anew, and they are restored.
        """
        self._changed, self._data = set(record["changed"]), record["data"]
        self._doubtful = set(record.get("doubtful", ()))
        self.iterators.continue_from(record.get("places", {}))
        for path, first in record["initial"].items():
            expected = (first, record["nodes"].get(path), earlier.get("nodes", {}).get(path))
            now = self._initial.get(path, first)
            if any(_equal(now, item) for item in (*expected, (kinds.VALUE, step))):
                self._initial[path] = first
            elif by_user:
                self._kept.add(path)
            else:
                record["nodes"].setdefault(path, first)
                record["changed"].add(path)
        return self._kept

    def compare(self, record: Record, *, resized: bool = False) -> tuple[list[Path], list[Path]]:
        """What differs, and what cannot be compared. `resized`: parameters may have other shards."""
        live, nodes = self._describe(self._data), record["nodes"]
        paths = [*self._differing(record, live), *sorted(record.get("lost", ()), key=str)]
        self.absent = record["samples"].keys() - live.tensors.keys()
        resharded = [
            path
            for path in paths
            if resized
            and path in live.tensors
            and nodes[path][-1] == "parameter"
            and live.nodes[path] != nodes[path]
        ]
        record = {"unchecked": record["data"], "doubtful": (), **record}  # earlier releases lack them
        passed = {*record["iterators"], *record["unchecked"], *record["doubtful"]}
        unchecked = [*sorted(passed.difference(paths), key=str), *resharded]
        harmless = record.get("bookkeeping", ())

        def matters(path: Path) -> bool:
            return not any(path[: len(it)] == it for it in harmless)

        return [it for it in paths if matters(it) and it not in resharded], [*filter(matters, unchecked)]

    def restore(self, record: Record, tensors: dict[Path, Any], device: Any, *, plain: bool) -> list[Path]:
        """Returns what differed. Without `plain`, it restores only tensors."""
        paths, made = [], {}
        if record.get("made"):  # the variables that its functions use can be reached only afterwards
            live = self._describe(self._data)
            paths, made = (
                self._differing(record, live),
                self._made.restore(record["made"], live, tensors, device),
            )
            roots = {path[:2] for path in made}
            wanted = [path for path in paths if path[:2] in roots and path in record["changed"]]
            Restorer(self._describe(self._data), record["nodes"], tensors, device).restore(wanted, made)
        return paths + self._restore_values(record, tensors, device, plain=plain)

    def _restore_values(
        self, record: Record, tensors: dict[Path, Any], device: Any, *, plain: bool
    ) -> list[Path]:
        live, nodes = self._describe(self._data), record["nodes"]
        paths = self._differing(record, live)
        missing = [path for path, node in nodes.items() if node[0] != live.nodes.get(path, _NONE)[0]]
        # A flag may say that something exists which cannot be restored. So may a counter, unless None says it.
        unmade = [path for path in missing if nodes[path][0] in {kinds.HANDLE, kinds.OPAQUE, kinds.ITERATOR}]
        flagged = {path[:1] for path in unmade if path not in self._data}
        unready = {path[:-1] for path in unmade if nodes[path][0] == kinds.HANDLE and path not in live.nodes}
        # A counter must not run ahead of the tensors beside it.
        unready |= {path[:1] for path in paths if _lacks_values(record, path, tensors, live)}

        def is_wanted(path: Path) -> bool:
            node = nodes[path]
            if node[0] == kinds.TENSOR or not plain:
                return path in tensors or path[-1] == MODES
            flag = node[0] == kinds.VALUE and type(node[1]) is bool and path[:1] in flagged
            return not (flag or (node[0] == kinds.VALUE and path[:-1] in unready))

        wanted = [path for path in paths if path in record["changed"] and is_wanted(path)]
        # Samples may miss a change of a few values. Beside a restored counter, a timer must not be unset.
        wanted += [path for path in tensors if live.nodes.get(path) == nodes[path]]
        wanted += [it for it in missing if plain and _is_unset_time(nodes[it], live.objects.get(it))]
        Restorer(live, nodes, tensors, device).restore(wanted, {})
        self._versions = {path: _version(item) for path, item in live.tensors.items()}
        return paths

    def _differing(self, record: Record, live: Reachable) -> list[Path]:
        values: set[Any] = set(differing(record["samples"], live.tensors))
        if values and (before := record.get("before")):  # the program's save has changed them
            values -= before.keys() - set(differing(before, live.tensors))
        found = []
        for path, node in record["nodes"].items():
            now = live.nodes.get(path, _NONE)
            if node[0] == now[0] == kinds.TENSOR:
                differs = path in values or (node[1] != now[1] and (node[2] != "parameter" or len(path) > 2))
            else:
                differs = path in record["changed"] and not _equal(node, now)
            if differs and path not in self._kept and _NO_STATE.isdisjoint((node[0], now[0])):
                found.append(path)
        return found


def names(paths: Iterable[Path]) -> list[str]:
    """An object and its attribute. A key further down may be a sample's text."""
    return list(dict.fromkeys(".".join(map(str, path[:2])).rstrip(".") for path in paths))


def _lacks_values(record: Record, path: Path, tensors: Collection[Path], live: Reachable) -> bool:
    node = record["nodes"][path]
    if node[0] != kinds.TENSOR or path not in record["changed"]:
        return False
    return path not in tensors or (node[2] in {"parameter", "buffer"} and path not in live.nodes)


def _is_unset_time(node: Node, live: Any) -> bool:
    return node[0] == kinds.IGNORED and len(node) > 1 and live is None


def _equal(first: Node, second: Node | None) -> bool:
    if second and first[0] == second[0] == kinds.DICT:
        return set(first[2]) == set(second[2])
    if second and first != second and first[0] == second[0] == kinds.PLAIN:  # a set's order varies
        return _equal((kinds.VALUE, load_plain(first[2])), (kinds.VALUE, load_plain(second[2])))
    return first == second or repr(first) == repr(second)  # NaN


def _is_summed(path: Path, tensor: Any, live: Reachable) -> bool:
    """Samples and versions miss a few values that change through `data` or NumPy. Of weights, they have to do."""
    if live.nodes[path][2] == "parameter":
        return (len(path) > 2 or not tensor.requires_grad) and tensor.numel() <= _SUMMED >> 8
    return not _is_too_large(tensor)


def _is_too_large(tensor: Any) -> bool:
    """To be read whole at each snapshot."""
    return type(tensor).__name__ == "Tensor" and tensor.device.type == "cpu" and tensor.nbytes > _SUMMED


def _version(tensor: Any) -> int:
    """It counts changes in place, which samples may miss. A parameter's also counts those of its sharding."""
    return 0 if type(tensor).__name__ != "Tensor" or tensor.is_inference() else tensor._version  # noqa: SLF001
