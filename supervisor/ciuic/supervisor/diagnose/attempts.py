"""Split logs into attempts and keep the last one. Pure.

One file holds several attempts when a job is requeued, a launcher restarts its workers, or a log is appended to.
A start-up banner alone proves no restart, because a slow node prints its own after another node has failed.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from ciuic.formats.log_formats import launchers
from ciuic.states import Cause
from ciuic.supervisor.diagnose.catalogue import Tier
from ciuic.supervisor.diagnose.file_names import attempt_in_name
from ciuic.supervisor.diagnose.findings import Event, FileScan, seconds_between

_KILLED_S = 900.0  # no job outlasts the order to end it by this long
_JOB_KILLED = re.compile(
    r"\* JOB \S+ ON \S+ CANCELLED AT [\d-]+T\d\d"
)  # another job or hour: another attempt
_AGENT_REPORT = re.compile(r" (\d+) \S*elastic/multiprocessing/api\.py:\d+\] " + launchers.TORCHRUN_FAILED)
_BEFORE_TRAINING = frozenset({Cause.IMPORT, Cause.CONFIG})


@dataclass(kw_only=True)
class Attempts:
    """Counts the attempts of one file while it is scanned.

    `certain`: the newest attempt that is known to be a restart. `trained`: the current attempt has printed a step.
    `restarted`: some attempt began after training, whether or not this file shows why.
    """

    number: int = 0
    certain: int = 0
    trained: bool = False
    restarted: bool = False
    last_start: int = 0

    def start(self, line: int, announced: bool, events: Sequence[Event]) -> bool:
        """Take a start-up line, or a launcher's notice of a restart. Return whether a new attempt begins here."""
        self.last_start = line
        self.restarted = self.restarted or self.trained or announced
        current = [event for event in events if event.attempt == self.number and event.hard]
        # One rank's traceback does not end the others; a process without a rank is the whole program.
        ends = [
            event
            for event in current
            if event.entry.tier is Tier.OUTSIDE
            or (event.fatal and (not event.raised or event.rank is None or self.trained))
        ]
        if not (ends or (announced and current)):
            return False
        self.number += 1
        if announced or self.trained or any(event.entry.tier is Tier.OUTSIDE for event in ends):
            self.certain = self.number
        self.trained = False
        return True


def split_off_earlier(scans: Sequence[FileScan]) -> tuple[list[list[Event]], list[Event]]:
    """The events of the last attempt, file by file, and the events of all earlier attempts."""
    generation = max((scan.generation for scan in scans), default=0)
    last: list[list[Event]] = []
    earlier: list[Event] = []
    for scan, superseded in zip(scans, superseded_files(scans), strict=True):
        events = sorted(scan.events, key=lambda event: event.line)
        first = max(_first_of_last(events, scan), _after_silent_restart(events))
        first = len(events) if superseded else _after_earlier_kill(events, first)
        last.append([event for event in events[first:] if not 0 < event.generation < generation])
        earlier += events[:first]
        earlier += [event for event in events[first:] if 0 < event.generation < generation]
    return last, earlier


def superseded_files(scans: Sequence[FileScan]) -> list[bool]:
    """For each file, whether its name shows that a later attempt of the same job has a log."""
    attempts = [attempt_in_name(scan.name) for scan in scans]
    newest: dict[str, int] = {}
    for attempt, scan in zip(attempts, scans, strict=True):
        if attempt is not None and scan.lines:
            newest[attempt[0]] = max(attempt[1], newest.get(attempt[0], 0))
    return [attempt is not None and attempt[1] < newest.get(attempt[0], 0) for attempt in attempts]


def _first_of_last(events: Sequence[Event], scan: FileScan) -> int:
    """The index at which the last attempt begins. One that has neither trained nor ended yet does not count.

    After a restart that is only presumed, an attempt counts if it has a cause of its own.
    """
    ended = own_cause = False
    for index in reversed(range(len(events))):
        event = events[index]
        ended = ended or event.hard or (event.entry.tier is Tier.SUCCESS and not event.entry.generic)
        own_cause = own_cause or (event.hard and event.entry.tier is Tier.ROOT)
        before = events[index - 1].attempt if index else event.attempt
        if before < event.attempt and (
            own_cause or (ended and before < scan.certain_attempt <= event.attempt)
        ):
            return index
    return 0


def _after_silent_restart(events: Sequence[Event]) -> int:
    """The index after torchrun's last restart, which it does not announce at its default log level.

    An agent reports one failed worker per attempt, and prints its table of failures only when it gives up.
    """
    first = 0
    reported: dict[tuple[str, str], int] = {}
    for index, event in enumerate(events):
        if event.first:
            reported.clear()
        elif event.code is not None and (agent := _AGENT_REPORT.search(event.text)):
            key = (event.node, agent[1])
            first = max(first, reported.get(key, -1) + 1)
            reported[key] = index
    return first


def _after_earlier_kill(events: Sequence[Event], first: int) -> int:
    """Move `first` past a kill that a later failure cannot belong to: it is much later, or a start-up error."""
    kill: int | None = None
    for index in range(first, len(events)):
        event = events[index]
        if not event.hard or event.entry.tier not in {Tier.ROOT, Tier.OUTSIDE}:
            continue
        if kill is not None and _of_next_start(events[kill], event):
            own = (at for at in range(kill + 1, index) if events[at].entry.tier is Tier.ROOT)
            first, kill = next(own, index), None
        if event.entry.tier is Tier.OUTSIDE:
            kill = index
    return first


def _of_next_start(kill: Event, event: Event) -> bool:
    notices = [found[0] for text in (kill.text, event.text) if (found := _JOB_KILLED.search(text))]
    late = (seconds_between(kill.stamp, event.stamp) or 0) > _KILLED_S
    return late or len(set(notices)) > 1 or event.entry.cause in _BEFORE_TRAINING
