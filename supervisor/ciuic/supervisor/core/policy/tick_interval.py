"""How soon a run is polled again: every `tick_s`, and more often while a recovery is moving."""

from ciuic.formats.journal.history import History

SHORTEST_S = 0.05
_SHARE = 0.1  # of the time since the recovery last moved


def tick_interval(history: History, tick_s: float, now: float) -> float:
    """Polling adds a tenth to each wait of a recovery, so one that takes long costs only a few more polls."""
    if history.open_failure is None or history.state.final:
        return tick_s
    moments = [
        moment
        for attempt in history.attempts[-2:]
        for item in attempt.generations[-1:]
        for moment in (item.intended_at, item.went_at, item.resumed_at, item.failed_at)
        if moment is not None
    ]
    # The journal rounds its times. One that lies further ahead is another host's.
    ages = [now - moment for moment in moments if moment < now + SHORTEST_S]
    return min(tick_s, max(SHORTEST_S, _SHARE * min(ages))) if ages else tick_s


def training_at(history: History) -> tuple[int, int] | None:
    """Attempt and generation whose workers were started and have no recorded failure."""
    attempt = history.newest
    if attempt is None or attempt.ended is not None or history.state.final:
        return None
    generation = attempt.newest
    if generation is None or generation.went_at is None or generation.failure is not None:
        return None
    return attempt.number, generation.number
