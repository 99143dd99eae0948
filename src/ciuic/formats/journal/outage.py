"""Failures of an outside service. Only waiting helps, so they say nothing about the program, a node or a warm start."""

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import Failure, History

OUTAGE_S = 3600.0  # for so long they are retried
# Of the failure catalogue. Not an unknown name, an unreachable host or a bare timeout: the node may cause those.
ENTRIES = frozenset(
    {
        "service-unavailable",
        "web-service-failed",
        "hub-unreachable",
        "remote-file-unavailable",
        "connection-failed",
    }
)


def is_outage(failure: Judged) -> bool:
    return failure.entry in ENTRIES


def outage(history: History) -> list[Failure]:
    """The failures of the present outage: since a start last got further than those before it, or failed otherwise."""
    found: list[Failure] = []
    reached = -1
    for item in history.failures:
        if item.verdict.step > reached:
            found, reached = [], item.verdict.step
        found = [*found, item] if is_outage(item.verdict) else []
    return found
