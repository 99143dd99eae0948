"""The daily digest of one run: state, warnings, step, effective training time, failures and lost time by cause.

Each run puts its own line into its outbox when the reader's hour has come; the outbox of the bot makes one message
of all of them.
"""

from collections import Counter
from collections.abc import Callable, Iterable

from ciuic.config import RunConfig
from ciuic.config.sections.alerts import Receiver
from ciuic.formats.journal.events import AlertQueued
from ciuic.formats.journal.history import History
from ciuic.formats.journal.outbox import DIGEST
from ciuic.messages import Message, join, localize
from ciuic.messages.compose import because
from ciuic.messages.language import LANGUAGES
from ciuic.supervisor.core.alerting.quiet_hours import digest_day
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import cut, duration, truncation_note
from ciuic.supervisor.core.model.condition import URGENT, Condition
from ciuic.supervisor.core.model.goodput import lost_time, seconds_lost, steps_recorded
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.step import shown_step

_DAY_S = 86_400.0
_LINE_BYTES = 400


def digests(
    history: History,
    observation: Observation,
    config: RunConfig,
    now: float,
    conditions: Callable[[], Iterable[Condition]] = tuple,
) -> tuple[AlertQueued, ...]:
    """One for each receiver whose hour has come and that has not had this day's. A run that is over comes once."""
    found = []
    for receiver in config.alerts.receivers:
        due = digest_day(receiver, now)
        if due is None or not history.run or not _wanted(history, receiver, *due):
            continue
        line = _line(history, observation, config, now, sum(it.severity in URGENT for it in conditions()))
        text = {lang: cut(localize(line, lang), _LINE_BYTES, truncation_note(lang)) for lang in LANGUAGES}
        found.append(
            AlertQueued(
                id=f"digest-{due[0]}-{receiver.name}",
                key=f"{DIGEST}{due[0]}",
                severity="info",
                title=text,
                text=text,
                receivers=(receiver.name,),
            )
        )
    return tuple(found)


def _wanted(history: History, receiver: Receiver, day: str, at: float) -> bool:
    newest, told_at = history.digests.get(receiver.name, ("", 0.0))
    if newest >= day or history.created_at > at:
        return False
    told_since = bool(newest) and told_at >= history.state_at
    return not history.state.final or (history.state_at > at - _DAY_S and not told_since)


def _line(history: History, observation: Observation, config: RunConfig, now: float, urgent: int) -> str:
    parts = [label("state", history.state), Message("alert.digest_warnings", count=urgent) if urgent else ""]
    step, target = shown_step(history, observation, config), history.target_steps
    if step is not None:
        reached = f"{step}/{target}" if target else f"{step}"
        parts.append(Message("alert.digest_step", step=reached))
    share = lost_time(history, observation, now).ratio
    if share is not None:
        parts.append(Message("alert.digest_goodput", share=share))
    return because(history.run, join([*parts, *_faults(history, observation, now)], "comma"))


def _faults(history: History, observation: Observation, now: float) -> list[str]:
    """Failures of the last 24 hours, and the time that they have cost so far, each by cause."""
    causes: Counter[str] = Counter()
    lost: dict[str, float] = {}
    steps = 0
    faults = lost_time(history, observation, now).all_faults
    costs = {(item.fault.failed_attempt, item.fault.failed_generation): item for item in faults}
    for attempt in history.attempts:
        for generation in attempt.generations:
            failure = generation.failure
            if failure is None or generation.failed_at is None or generation.failed_at < now - _DAY_S:
                continue
            causes[failure.cause] += 1
            found = costs.get((attempt.number, generation.number))
            if found is not None:
                lost[failure.cause] = lost.get(failure.cause, 0.0) + seconds_lost(found)
                steps += found.fault.repeated_steps
    if not causes:
        return [Message("alert.digest_no_failure")]
    parts: list[str] = [
        Message("alert.digest_failures", count=causes.total(), causes=_by_cause(causes.most_common(4)))
    ]
    if lost:
        worst = sorted(lost.items(), key=lambda item: -item[1])[:4]
        times = _by_cause((cause, duration(seconds)) for cause, seconds in worst)
        total = duration(sum(lost.values()))
        parts.append(
            Message("alert.digest_lost", time=total, causes=times, steps=steps)
            if (steps or steps_recorded(history))
            and all(item.fault.repeated_known for item in costs.values())
            else Message("alert.digest_lost_unreported", time=total, causes=times)
        )
    return parts


def _by_cause(values: Iterable[tuple[str, object]]) -> str:
    return join((join([label("cause", cause), value], "space") for cause, value in values), "list")
