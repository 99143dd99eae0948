"""Acknowledging and muting alerts. Neither changes how failures are handled."""

from collections.abc import Sequence
from datetime import UTC, datetime

from ciuic.formats.journal.events import AlertsAcknowledged, AlertsSilenced
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.messages import Message, join
from ciuic.supervisor.core.messages.events import user
from ciuic.supervisor.core.messages.labels import labels
from ciuic.supervisor.core.model.actions import Answer

MOST_S = 7 * 86_400.0  # a silence that somebody forgets must end by itself


def heard(history: History, requests: Sequence[Request], now: float) -> tuple[Answer, ...]:
    """Answers to the requests of these kinds, whatever the run's state: also final, only observed, not watched."""
    return tuple(
        _acknowledge(history, request) if request.kind is RequestKind.ACK else _silence(request, now)
        for request in requests
        if request.kind.only_told
    )


def _acknowledge(history: History, request: Request) -> Answer:
    keys = tuple(sorted(history.incident_keys))
    if not keys:
        return Answer(request=request, outcome=Message("request.no_incident"), ok=False)
    who = user(request.by)
    causes = [labels("cause").get(key.partition(":")[2], "") for key in keys]  # other keys are internal names
    what = join(causes, "list") or Message("request.incident")
    return Answer(
        request=request,
        outcome=Message("request.acknowledged", by=who, causes=what),
        ok=True,
        events=(AlertsAcknowledged(by=who, keys=keys),),
    )


def _silence(request: Request, now: float) -> Answer:
    until = request.args.get("until")
    if not isinstance(until, int | float) or until < 0:
        return Answer(request=request, outcome=Message("request.no_end_time"), ok=False)
    who = user(request.by)
    until = min(float(until), now + MOST_S)
    if until <= now:
        ended = AlertsSilenced(by=who, until=0.0)
        return Answer(request=request, outcome=Message("request.unmuted"), ok=True, events=(ended,))
    shown = datetime.fromtimestamp(until, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    return Answer(
        request=request,
        outcome=Message("request.muted", by=who, until=shown),
        ok=True,
        events=(AlertsSilenced(by=who, until=until),),
    )
