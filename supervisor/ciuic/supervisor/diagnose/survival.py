"""Set aside the errors that the last attempt survived. Pure.

The scan has dropped what several training steps followed. The evidence here is weaker, so it clears only errors
that are not known to be fatal: words of success, progress in another file, and a later error that is fatal.
"""

import re
from collections.abc import Sequence

from ciuic.states import Cause
from ciuic.supervisor.diagnose.catalogue import Tier
from ciuic.supervisor.diagnose.findings import (
    AT_THE_START,
    MOMENT_LINES,
    MOMENT_S,
    Event,
    FileScan,
    seconds_between,
)
from ciuic.supervisor.diagnose.verdict import Why

_EPILOGUE_LINES = 40  # at most this much stands between a crash and the summary of its batch script
_UNRELATED_LINES = 20  # of other output between an error and a traceback: the program went on
# A job that reaches its time limit was alive, so it survived an error that would have ended it at once.
_RAN_ON = frozenset({Cause.TIME_LIMIT, Cause.PREEMPTED})
_ENDS_AT_ONCE = AT_THE_START | {Cause.TRACEBACK}
# What shells and programs print at the start before they do without the thing that is missing.
_NOTICES = frozenset(
    {
        "slurm-command-missing",
        "module-missing",
        "library-missing",
        "checkpoint-missing",
        "data-file-missing",
        "config-file-broken",
    }
)
_EXCEPTION = re.compile(r"\wError: ")
_REFUSAL = re.compile(r"python[\d.]*: |\berror\b(?! caught)|\bfatal\b", re.IGNORECASE)
_STOPPED = _RAN_ON | {Cause.CANCELLED, Cause.SIGNAL}
# With fp16, a step that overflows has a finite loss and no gradient norm, and is skipped.
_SKIPPED_STEP = re.compile(
    r"^(?!.*loss\W{1,4}(?:nan|inf)).*?loss\W{1,4}[0.]{0,9}[1-9].{0,200}norm\W{1,4}nan", re.IGNORECASE
)
_GRACE_S = 300.0  # a killed job may print for this long


def split_off_survived(
    by_file: Sequence[Sequence[Event]], scans: Sequence[FileScan]
) -> tuple[list[Event], list[tuple[Event, Why]]]:
    """The events that may have ended the last attempt, and the others with the reason why they did not."""
    ends = [_best_end(events) for events in by_file]
    exited = any(
        event.hard and event.entry.tier in {Tier.EXIT, Tier.OUTSIDE} and not (end and _cleared(event, end))
        for events, end in zip(by_file, ends, strict=True)
        for event in events
    )
    finished = max((end for end in ends if end and not end.entry.generic), key=_weight, default=None)
    trained = [scan for scan in scans if scan.trained]
    latest = max(trained, key=lambda scan: scan.last_step.seconds if scan.last_step else 0, default=None)
    live: list[Event] = []
    over: list[tuple[Event, Why]] = []
    for events, end, scan in zip(by_file, ends, scans, strict=True):
        overtaken = _overtaken(events)
        for event in events:
            if event.entry.tier is Tier.SUCCESS:
                continue
            if (end and _cleared(event, end)) or (finished and _cleared_from(event, finished, scans, exited)):
                over.append((event, Why.ENDED_WELL))
            elif latest and not scan.trained and _trained_elsewhere(event, latest):
                over.append((event, Why.OUTLIVED))
            elif event.place in overtaken:
                over.append((event, Why.HANDLED))
            else:
                live.append(event)
    return live, over


def buried_kill(scan: FileScan) -> Event | None:
    """Slurm's notice of a kill, where the steps after it are only output that was still buffered."""
    finished = any(event.entry.tier is Tier.SUCCESS and event.entry.proof for event in scan.events)
    for event in reversed(scan.survived):
        if event.entry.tier is Tier.OUTSIDE and "CANCELLED AT" in event.text and not finished:
            near = scan.last_start < event.line and scan.lines - event.line < MOMENT_LINES
            soon = (seconds_between(event.stamp, scan.last_step) or 0) < _GRACE_S
            later = [other for other in scan.events if other.hard and other.line > event.line]
            own_end = any(other.entry.tier in {Tier.ROOT, Tier.OUTSIDE} for other in later)
            requeued = event.entry.cause is Cause.PREEMPTED and not later
            return event if near and soon and not (own_end or requeued) else None
    return None


def _best_end(events: Sequence[Event]) -> Event | None:
    return max((event for event in events if event.entry.tier is Tier.SUCCESS), key=_weight, default=None)


def _weight(end: Event) -> tuple[bool, bool, int]:
    return (end.entry.proof, not end.entry.generic, end.line)


def _cleared(event: Event, end: Event) -> bool:
    """Whether this line of success in the same file shows that the event did not end the job.

    A batch script prints "done" and exits with 0 after a crash too, and Slurm then reports COMPLETED.
    """
    if event.line > end.line:
        return not end.entry.generic and _only_leaving(event)
    if end.entry.proof or not event.hard:
        return True
    if event.fatal:
        return event.steps_after > end.steps_after + 1
    if not end.entry.generic or event.steps_after > end.steps_after:
        return True
    return not event.raised and not event.entry.any_level and end.line - event.line > _EPILOGUE_LINES


def _cleared_from(event: Event, end: Event, scans: Sequence[FileScan], exited: bool) -> bool:
    """The same for a line of success in another file, such as the .out beside an .err."""
    if event.file == end.file:
        return False
    if end.entry.proof and (seconds_between(event.stamp, end.stamp) or 0) > _GRACE_S:
        return True
    if end.entry.proof and scans[end.file].restarted and event.stamp is None:
        return True
    return not exited and (not event.fatal or _only_leaving(event))


def _only_leaving(event: Event) -> bool:
    """What processes say while they take their communicators down, short of a report that a signal ended one."""
    if event.entry.name in {"exit-aborted", "loader-worker-aborted"}:
        return "terminate called" in event.text
    words = event.entry.tier is Tier.EXIT and event.code is None
    return words or event.entry.tier in {Tier.VICTIM, Tier.HINT}


def _trained_elsewhere(event: Event, trained: FileScan) -> bool:
    """Whether another file shows training after this event, which stands in a file without steps."""
    if (seconds_between(event.stamp, trained.last_step) or 0) > _GRACE_S:
        return not event.fatal or trained.restarted
    return event.entry.cause in AT_THE_START and not event.fatal and event.entry.tier is not Tier.EXIT


def _overtaken(events: Sequence[Event]) -> set[tuple[int, int]]:
    """The places of errors in one file that were only logged, before something else ended the job."""
    places: set[tuple[int, int]] = set()
    ending: Event | None = None
    error: Event | None = None
    later: Event | None = None  # the next failure of any kind
    for event in reversed(events):
        if not event.hard or event.entry.name == "traceback-cut-off":
            continue
        if any(other and _only_a_notice(event, other) for other in (error, _other_end(event, later))):
            places.add(event.place)
            continue
        if event.entry.tier in {Tier.ROOT, Tier.WEAK} and (event.raised or event.entry.name not in _NOTICES):
            error = event
        if event.raised or event.entry.name not in _NOTICES:
            later = event
        if event.fatal or event.entry.tier is Tier.VICTIM:
            if event.entry.tier is not Tier.EXIT or ending is None or _exit_before(event, ending):
                ending = event
        elif ending is not None and event.entry.tier is not Tier.EXIT and _went_on(event, ending):
            places.add(event.place)
    return places


def _other_end(notice: Event, later: Event | None) -> Event | None:
    """The next failure, if a missing file or module is no reason for it: the processes had met, or were stopped."""
    if later is None or notice.node or _REFUSAL.search(notice.text):
        return None
    met = later.entry.tier is Tier.VICTIM and later.entry.cause is not Cause.RENDEZVOUS
    return later if met or later.entry.cause in _STOPPED else None


def _only_a_notice(event: Event, error: Event) -> bool:
    """Whether a start-up message about something missing was survived: the program ran on into another error."""
    if event.entry.name not in _NOTICES or event.raised or event.fatal or _EXCEPTION.search(event.text):
        return False
    # A failed `module load` explains a failed import.
    related = event.entry.cause is error.entry.cause or (
        event.entry.cause is Cause.LAUNCH and error.entry.cause in AT_THE_START
    )
    return not related and event.rank in {None, error.rank}


def _exit_before(record: Event, ending: Event) -> bool:
    """Whether a process failed before the scheduler ended the job: the errors before it may be why."""
    return ending.entry.tier is Tier.OUTSIDE and (record.code or 0) > 0


def _went_on(event: Event, ending: Event) -> bool:
    """Whether the program worked on between an error that is not known to be fatal and a later ending."""
    # The machine's own reports and a loss that stays NaN are no errors that a program handles.
    lasting = event.entry.any_level and event.entry.cause not in AT_THE_START
    if ending.entry.tier is not Tier.EXIT and _SKIPPED_STEP.search(event.text):
        return ending.entry.cause is not event.entry.cause
    if lasting or event.entry.cause is ending.entry.cause or event.entry.explains(ending.entry):
        return False
    steps = event.steps_after - ending.steps_after
    if ending.entry.cause in _RAN_ON and event.entry.cause in _ENDS_AT_ONCE and event.rank is None:
        return True
    if ending.entry.tier in {Tier.VICTIM, Tier.EXIT}:
        return steps > 1  # the other ranks may print one more step
    return steps > 0 or (ending.raised and ending.entry.tier is Tier.ROOT and _unrelated(event, ending))


def _unrelated(event: Event, exception: Event) -> bool:
    """Whether an uncaught exception has a cause other than this earlier error, with no step between them."""
    if event.rank is not None and exception.rank is not None and event.rank != exception.rank:
        return False
    if exception.entry.cause is Cause.GPU_ERROR and event.entry.cause not in AT_THE_START:
        return False  # a kernel prints its reason before the host notices
    if not (exception.fallback or exception.entry.generic):
        return event.entry.cause is not Cause.LAUNCH  # a failed `module load` explains a failed import
    # An unknown exception may be the program's way of reporting the error just before it.
    late = (seconds_between(event.stamp, exception.stamp) or 0) > MOMENT_S
    return late or event.fallback or exception.begins - event.line > _UNRELATED_LINES
