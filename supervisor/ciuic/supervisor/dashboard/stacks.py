"""Stack traces from the latest debug dump, grouped by identical stacks."""

from typing import Any

from ciuic.formats.journal.events import EvidenceKept
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir, by_number
from ciuic.formats.protocol.evidence import evidence_nodes, readable_evidence
from ciuic.supervisor.core.detect.stacks import Group, groups
from ciuic.supervisor.core.detect.stall import stall_evidence
from ciuic.supervisor.core.model.snapshots import newest_first
from ciuic.supervisor.view.labels import number_ranges

_NODES, _GROUPS = 256, 24


class Stacks:
    """The grouped stack traces of the latest failure or open stall. Read again only when that dump changes."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._of: EvidenceKept | None = None
        self._found: dict[str, Any] | None = None

    def poll(self, history: History) -> dict[str, Any] | None:
        """The groups, the odd ones first; None while no evidence was kept."""
        of_failures = (item.evidence for _, item in newest_first(history) if item.evidence)
        if (of := stall_evidence(history) if history.open_stall else next(of_failures, None)) is None:
            return None
        if of != self._of:
            self._found, self._of = self._read(of), of
        return self._found

    def _read(self, of: EvidenceKept) -> dict[str, Any]:
        place = self._run.attempt(of.attempt).evidence(of.generation) / of.order
        nodes = readable_evidence(place, sorted(evidence_nodes(place), key=by_number)[:_NODES])
        workers = [worker for node in nodes for worker in node.workers if worker.os_state]
        return {
            "of": f"{of.attempt}.{of.generation}",
            "stall": bool(of.order),
            "groups": [_row(group) for group in reversed(groups(workers))][:_GROUPS],
        }


def _row(group: Group) -> list[Any]:
    """[how many, which, function, place, phase where no stack tells, whether a signal has stopped them]."""
    return [
        len(group.ranks),
        number_ranges(group.ranks),
        group.doing,
        group.where,
        group.phase,
        group.stopped,
    ]
