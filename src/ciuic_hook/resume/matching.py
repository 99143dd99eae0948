"""Recognizes a training from an earlier start, although a script may run several and rename their folders."""

from __future__ import annotations

import re

from ciuic_hook.shared.saves.ledger import ENGINE, Kind, LedgerEntry, of_kind

# Lightning's version_3, ms-swift's v3-20250101-120000, dates, times and job ids.
_CHANGING = re.compile(r"version_\d+|(?:v\d+-)?(?:\d{6,}|\d\d+(?:[-_:.]\d\d){2})(?:[-_:.T/ ]?\d\d+)*")


def stable(folder: str) -> str:
    """The path without the parts that programs change at each start."""
    return _CHANGING.sub("*", folder)


def recognize(entries: list[LedgerEntry], start: LedgerEntry) -> tuple[str, bool]:
    """The earlier training that `start` stands for ("" if none), and whether it may use its checkpoints.

    Each is claimed once per start of the job, in the order in which they first ran.
    """
    starts = [item for item in of_kind(entries, Kind.STARTED) if item.framework == start.framework != ENGINE]
    claimed = {item.training for item in starts if (item.at, item.launch) == (start.at, start.launch)}
    finished = {item.training for item in of_kind(entries, Kind.FINISHED)}
    free = sorted((item for item in starts if item.training not in claimed), key=lambda item: item.training)
    alike = [item for item in free if item.signature == start.signature]
    for same in (str, stable):
        for item in alike:
            if same(item.folder) == same(start.folder):
                return item.training, True
    # Changed settings, or a random folder. A finished training may just as well be another one.
    nearby = [item for item in free if stable(item.folder) == stable(start.folder)]
    found = next(iter(nearby or alike), None)
    return (found.training, found.training not in finished) if found else ("", False)
