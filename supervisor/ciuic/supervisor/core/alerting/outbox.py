"""Chooses the next message for one webhook bot across all runs. Pure; the dispatcher sends and journals.

What the shell promises for a `Deliver`: it journals `AlertTried` for every run whose alerts the message carries, and
sends `text` once. When the bot accepts it, it journals `AlertDelivered` likewise; when not, `AlertFailed` with
`permanent=classify(…) is DeliveryResult.DROP`. It does not ask for the next message of a bot while one is on its way.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

from ciuic.config.sections.alerts import Receiver
from ciuic.formats.journal.events import AlertQueued
from ciuic.formats.journal.history import History
from ciuic.formats.journal.outbox import DIGEST, AlertState
from ciuic.messages import Message, localize
from ciuic.states import RunState
from ciuic.supervisor.core.alerting.grouping import Entry, Topic, compose, title_of
from ciuic.supervisor.core.alerting.providers import SERVICES, Service, is_rate_limit
from ciuic.supervisor.core.alerting.quiet_hours import quiet_until
from ciuic.supervisor.core.messages.truncate import cut
from ciuic.supervisor.core.model.actions import Wait

SEVERITIES = ("info", "warning", "critical")
_WINDOW_S = 60.0
_HOUR_S = 3600.0
_FIRST_RETRY_S = 2.0
_LAST_RETRY_S = 60.0
_AHEAD_S = 60.0  # a failure is journalled after `now` was read; further ahead, the clock was set back
_CRITICAL, _ASKS, _NEWS, _DIGEST = range(4)
_SINGLY = 4  # more than so many waiting messages of one rank of urgency are folded into one
_FEW_RUNS = 2
# Runs that fail together fail within seconds of each other: the first waits a little for the others.
_GATHER_S = 3.0
_GATHER_MOST_S = 15.0
# (deliveries within the last hour, least time between two): a storm of news becomes a handful. What somebody must act
# on (critical, or `asks`) never waits for this, and stays within the bot's minute all the same.
_SPACING = ((12, 600.0), (8, 60.0))
# How the keys of alerts about a run's end begin, and the state that they announce.
_ENDINGS = {
    "stopped:": RunState.FAILED,
    "impossible:": RunState.FAILED,
    "cancelled:": RunState.CANCELLED,
    "paused:": RunState.PAUSED,
    "completed": RunState.COMPLETED,
}
_REASSURING = ("failure:", "recovered:")  # they say that nobody need act
_BLOCKING = (
    "storage",
    "broken",
    "held:",
    "unknown:",
    "stuck:",
)  # they say that the run does not go on by itself


@dataclass(frozen=True, kw_only=True)
class Waiting:
    """One run with what it has for this bot. `state`: the run's, as it is now and since `state_at`."""

    run: str
    state: RunState
    alerts: tuple[AlertState, ...]
    silenced_until: float = 0.0
    state_at: float = 0.0
    root: str = ""  # for the command that ends a message
    trouble: str = ""  # the verdict, if the run is suspended or stalled


@dataclass(frozen=True, kw_only=True)
class Deliver:
    """Send this text. `parts`: what it carries, ids of alerts by run and receiver, as the run's outbox names it.

    `mentions`: user ids, or `@all`.
    """

    text: str
    parts: dict[tuple[str, str], tuple[str, ...]] = field(default_factory=dict)
    severity: str = "info"
    title: str = ""
    maybe_duplicate: bool = False
    mentions: tuple[str, ...] = ()


def addressed(alert: AlertQueued, receivers: Iterable[Receiver]) -> tuple[str, ...]:
    """Names of those whose least severity this alert reaches. The end of something counts as what it ends."""
    if alert.key.startswith(DIGEST):
        # Further URLs of one variable are named NAME#2 and so on.
        names = (item.name for item in receivers if item.name.partition("#")[0] in alert.receivers)
        return tuple(names) or alert.receivers
    rank = max(_rank(alert.severity), _rank(alert.answers))
    return tuple(receiver.name for receiver in receivers if rank >= _rank(receiver.min_severity))


def to_queue(alert: AlertQueued, receivers: Iterable[Receiver], *, full_text: bool) -> AlertQueued:
    """With its receivers and the one text that they get."""
    text = (full_text and alert.full_text) or alert.text
    return replace(alert, receivers=addressed(alert, receivers), text=text, full_text={})


def _rank(severity: str) -> int:
    return SEVERITIES.index(severity) if severity in SEVERITIES else 0


def channel_key(receiver: Receiver) -> tuple[str, str]:
    return (receiver.base_url, receiver.name)


def names_of(receivers: Sequence[Receiver], robot: Receiver) -> frozenset[str]:
    """Under which names a run's outbox holds the alerts for this receiver; "" (older versions) is the first one."""
    found = [number for number, item in enumerate(receivers) if channel_key(item) == channel_key(robot)]
    return frozenset({receivers[number].name for number in found} | ({""} if 0 in found else set()))


def waiting(run: str, history: History, names: frozenset[str]) -> Waiting | None:
    """What this run has for the bot that it knows under these names; None: nothing."""
    mine = tuple(state for state in history.outbox.values() if state.receiver in names)
    if not mine:
        return None
    suspended = history.newest is not None and history.newest.suspended_at is not None
    return Waiting(
        run=run,
        state=history.state,
        alerts=mine,
        silenced_until=history.silenced_until,
        state_at=history.state_at,
        trouble="suspended" if suspended else "stalled" if history.open_stall else "",
    )


def next_delivery(
    boxes: Sequence[Waiting],
    sent_at: Sequence[float],
    receiver: Receiver,
    now: float,
    *,
    alone: bool = True,
    delivered_at: Iterable[float] | None = None,
) -> Deliver | Wait | None:
    """The next message, or when to ask again, or None: nothing is waiting.

    `sent_at`: when the newest messages left through this bot, of whatever run. `alone`: the supervisor has one run
    only, so that nothing need be gathered. `delivered_at`: those of `sent_at` that were accepted; by default all.
    """
    service = SERVICES[receiver.service]
    pending = _in_order(boxes)
    if not pending:
        return None
    ranks = _ranks(pending)
    silent = {box.run: box.silenced_until for box in boxes}
    quiet = quiet_until(receiver, now)
    held = [
        (max(silent[entry.run], 0.0 if ranks[id(entry)] == _CRITICAL else quiet), entry) for entry in pending
    ]
    free = [entry for until, entry in held if until <= now]
    if not free:
        return Wait(until=min(until for until, _ in held), reason=Message("notify.muted"))
    # What leaves together is of one rank. Within a rank the order stays: a recovery never overtakes its failure.
    rank = min(ranks[id(entry)] for entry in free)
    group = [entry for entry in free if ranks[id(entry)] == rank]
    head = group[0]
    delivered = sent_at if delivered_at is None else delivered_at
    spaced_at, why = _spaced_at(group, delivered, now) if rank > _ASKS else (now, "")
    if alone and head.closed and head.run_state.final:  # the supervisor may end with its only run
        spaced_at = now
    ready_at = max(
        _free_at(sent_at, receiver, service, now),
        _retry_at(head.state, now),
        _pause_until(pending, service, now),
        now if alone else _gathered_at(group, now),
        spaced_at,
    )
    if ready_at > now:
        turn = Message("notify.queued")
        return Wait(until=ready_at, reason=why if spaced_at == ready_at else turn)
    late = rank == _NEWS and any(
        why or entry.state.tries or (entry.outdated and not entry.closed) for entry in group
    )
    return _message(_carried(group, pending, late=late), receiver, service, late=late)


def _in_order(boxes: Sequence[Waiting]) -> list[Entry]:
    """By time. The alerts of one run keep the order of its journal, even if the clock was set back."""
    timed: list[tuple[float, Entry]] = []
    for box in boxes:
        timed += zip(accumulate((state.queued_at for state in box.alerts), max), _entries(box), strict=True)
    return [entry for _, entry in sorted(timed, key=lambda item: item[0])]


def _entries(box: Waiting) -> list[Entry]:
    """Everything up to the run's latest end is one topic, and only the alert about that end can still be true."""
    endings = [_ENDINGS.get("".join(state.alert.key.partition(":")[:2])) for state in box.alerts]
    earlier = [state.queued_at <= box.state_at for state in box.alerts]
    places = range(len(box.alerts))
    last = max((at for at in places if endings[at] or (earlier[at] and box.state.final)), default=-1)
    found = []
    for at, state in enumerate(box.alerts):
        # An ending is queued just before the state is recorded, which never happens if the run is only observed.
        holds = endings[at] is not None and (endings[at] is box.state or not earlier[at])
        digest = state.alert.key.startswith(DIGEST)
        outdated = box.state.final and state.queued_at < box.state_at if digest else at <= last and not holds
        if state.alert.key.startswith("recovered:") and state.queued_at < box.state_at:
            outdated |= box.state is not RunState.RUNNING
        closed = at <= last and not digest
        present = (endings[at] if holds and at == last else None) or box.state
        found.append(
            Entry(
                run=box.run,
                run_state=present,
                state=state,
                closed=closed,
                outdated=outdated,
                root=box.root,
                trouble=box.trouble if present is RunState.RUNNING else "",
            )
        )
    return found


def _over(pending: Sequence[Entry]) -> frozenset[Topic]:
    """What has come to its end while it waited: it needs nobody any more, and leaves with its end."""
    newest = {entry.topic: entry for entry in pending}
    return frozenset(topic for topic, entry in newest.items() if entry.state.alert.ends and not entry.closed)


def _ranks(pending: Sequence[Entry]) -> dict[int, int]:
    """The urgency of each entry, by its `id`. Alerts up to a run's end share the highest of theirs."""
    over = _over(pending)
    shared: dict[Topic, int] = {}
    for entry in pending:
        if entry.closed:
            shared[entry.topic] = min(_rank_of(entry, over), shared.get(entry.topic, _NEWS))
    return {id(entry): shared.get(entry.topic, _rank_of(entry, over)) for entry in pending}


def _rank_of(entry: Entry, over: frozenset[Topic]) -> int:
    """Critical ones first, then what else somebody must act on, then the rest, digests last and by themselves."""
    if entry.urgent and entry.topic not in over:
        return _CRITICAL if entry.critical else _ASKS
    return _DIGEST if entry.digest else _NEWS


def _carried(group: Sequence[Entry], pending: Sequence[Entry], *, late: bool) -> list[Entry]:
    """The first of the group, with its end if it has one; or all of them, if they are many or late.

    An older alert of the same run goes along if it would be untrue after this message.
    """
    head = group[0]
    topics = {entry.topic for entry in group if entry.closed}
    count = len(topics) + sum(not entry.closed for entry in group)
    if late or count > _SINGLY or len({entry.run for entry in group}) > _FEW_RUNS or head.digest:
        chosen = {id(entry) for entry in group}
    elif head.closed or head.topic in _over(pending):
        chosen = {id(entry) for entry in group if entry.topic == head.topic}
    else:
        chosen = {id(head)}
    followed: set[str] = set()
    blocked: set[str] = set()
    carried = []
    for entry in reversed(pending):
        key = entry.state.alert.key
        untrue = (
            entry.run in followed if entry.closed else entry.run in blocked and key.startswith(_REASSURING)
        )
        if id(entry) in chosen or untrue:
            carried.append(entry)
            if not entry.digest:
                followed.add(entry.run)
            if key.startswith(_BLOCKING):
                blocked.add(entry.run)
    return carried[::-1]


def _free_at(sent_at: Sequence[float], receiver: Receiver, service: Service, now: float) -> float:
    """When the rate budget allows one more. A time in the future (a clock set back) counts as just now."""
    recent = sorted(min(at, now) for at in sent_at if now - at < _WINDOW_S)
    last = recent[-1] + service.gap_s if recent else now
    if len(recent) < receiver.per_minute:
        return max(now, last)
    return max(last, recent[-receiver.per_minute] + _WINDOW_S)


def _retry_at(state: AlertState, now: float) -> float:
    """When this one may be tried again: 2, 4, 8 … 60 s after the last try."""
    if state.tries == 0 or state.tried_at is None:
        return now
    wait = min(_LAST_RETRY_S, _FIRST_RETRY_S * 2.0 ** min(state.tries - 1, 10))
    return state.tried_at + wait if state.tried_at <= now + _AHEAD_S else now


def _pause_until(pending: Sequence[Entry], service: Service, now: float) -> float:
    """Being refused for the rate is the bot's state, not the message's: everything waits."""
    refused = [
        entry.state.tried_at
        for entry in pending
        if is_rate_limit(service, entry.state.errcode, entry.state.failure)
        and not entry.state.unanswered
        and entry.state.tried_at is not None
    ]
    return max((at + service.pause_s for at in refused if at <= now + _AHEAD_S), default=now)


def _gathered_at(group: Sequence[Entry], now: float) -> float:
    """When nothing of another run has joined for a while, or the first has waited long enough."""
    if any(entry.state.tries for entry in group):
        return now
    first, last = group[0].state.queued_at, group[-1].state.queued_at
    until = min(last + _GATHER_S, first + _GATHER_MOST_S)
    return until if last <= now else now


def _spaced_at(group: Sequence[Entry], delivered_at: Iterable[float], now: float) -> tuple[float, str]:
    """The more has been said within the hour, the longer the rest gathers, and why. A run's last words wait less."""
    recent = [min(at, now) for at in delivered_at if now - at < _HOUR_S]
    for count, gap in _SPACING:
        if len(recent) >= count:
            final = any(entry.run_state.final for entry in group)
            return max(recent) + (min(gap, _WINDOW_S) if final else gap), Message(
                "notify.throttled", count=count
            )
    return now, ""


def _message(carried: Sequence[Entry], receiver: Receiver, service: Service, *, late: bool) -> Deliver:
    """One alert as it is (or with its end), or many folded into one message."""
    # Only a try that the bot did not answer may have arrived. Folded ones are marked if any of them is one.
    maybe = any(_may_have_arrived(entry.state) for entry in carried)
    mark = localize(Message("notify.maybe_repeat"), receiver.language) if maybe else ""
    room = service.text_bytes - len((mark + receiver.keyword).encode())
    text = compose(carried, receiver.language, room, late=late)
    if receiver.keyword and receiver.keyword not in text:
        text = receiver.keyword + text
    parts: dict[tuple[str, str], tuple[str, ...]] = {}
    for entry in carried:
        place = (entry.run, entry.state.receiver)
        parts[place] = (*parts.get(place, ()), entry.state.alert.id)
    newest = carried[-1]
    return Deliver(
        text=cut(mark + text, service.text_bytes),
        parts=parts,
        severity=max((entry.state.alert.severity for entry in carried), key=_rank),
        title=title_of(newest, receiver.language),
        maybe_duplicate=maybe,
        mentions=tuple(receiver.mention) if newest.critical and not newest.outdated else (),
    )


def _may_have_arrived(state: AlertState) -> bool:
    """Whether an earlier try ended without the bot's word. `errcode` of such a failure is 0 or an HTTP status."""
    return state.tries > 0 and (state.unanswered or state.errcode == 0 or 200 <= state.errcode < 600)
