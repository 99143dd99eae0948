"""The times at which events happened, for display and accounting. Decisions use the journal's own times."""

from collections.abc import Iterable
from dataclasses import replace

from ciuic.formats.journal.events import Event, Judged
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History


def time_of(event: Event) -> float:
    """Never later than the event was written."""
    return min(event.time, event.body.happened_at or event.time)


def in_order(events: Iterable[Event]) -> list[Event]:
    """The journal's order, except that an event recorded late stands where it happened."""
    found: list[Event] = []
    for event in events:
        place = len(found)
        while event.body.happened_at and place and time_of(found[place - 1]) > time_of(event):
            place -= 1
        found.insert(place, event)
    return found


def fault_time(item: GenerationHistory) -> float | None:
    """The time that is shown for a generation's failure; `failed_at` is that of its verdict."""
    return (item.failure.happened_at or item.failed_at) if item.failure else None


def as_happened(history: History) -> History:
    """The history with the times of occurrence. The wait for a supervisor is part of a failure's detection."""
    failure = history.open_failure
    return replace(
        history,
        attempts=tuple(map(_attempt, history.attempts)),
        open_failure=failure and replace(failure, verdict=_detected(failure.verdict, failure.at)),
        state_at=history.state_happened_at or history.state_at,
        state_happened_at=0.0,
    )


def _attempt(item: AttemptHistory) -> AttemptHistory:
    ended_at = (item.ended and item.ended.happened_at) or item.ended_at
    return replace(item, ended_at=ended_at, generations=tuple(map(_generation, item.generations)))


def _generation(item: GenerationHistory) -> GenerationHistory:
    if not (item.went_happened_at or item.resumed_happened_at or (item.failure and item.failure.happened_at)):
        return item
    return replace(
        item,
        went_at=item.went_happened_at or item.went_at,
        resumed_at=item.resumed_happened_at or item.resumed_at,
        failure=item.failure and _detected(item.failure, item.failed_at or 0.0),
    )


def _detected(failure: Judged, at: float) -> Judged:
    return replace(failure, detected_s=max(failure.detected_s, at - (failure.happened_at or at)))
