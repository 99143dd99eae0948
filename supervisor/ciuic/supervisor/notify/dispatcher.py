"""Delivers the queued alerts of all runs of one supervisor.

Alerts of runs that fail together go into one message, because they share each receiver's rate limit.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, field, replace

from ciuic.config.receivers import in_effect
from ciuic.config.sections.alerts import Receiver
from ciuic.formats.journal import events as ev
from ciuic.messages import Message, code_of
from ciuic.messages.compose import aside
from ciuic.messages.language import current_language
from ciuic.supervisor.adapters.journal import EventLog
from ciuic.supervisor.adapters.leadership import OvertakenError
from ciuic.supervisor.core.alerting.outbox import (
    Deliver,
    Waiting,
    channel_key,
    names_of,
    next_delivery,
    waiting,
)
from ciuic.supervisor.core.alerting.providers import DeliveryResult, classify
from ciuic.supervisor.core.model.actions import Wait
from ciuic.supervisor.notify.http import AlertText, Answer
from ciuic.supervisor.notify.webhooks import Webhook, scrub_keys, webhook_for

_KEPT_S = 3600.0


@dataclass(kw_only=True)
class _Channel:
    """One receiver, shared by all runs. It keeps the times of recent tries, and of those that were accepted.

    `parts`: (run, receiver) → the alerts in the one message that is on its way, until its `answer` is recorded.
    """

    receiver: Receiver
    parts: dict[tuple[str, str], tuple[str, ...]] = field(default_factory=dict)
    answer: futures.Future[Answer] = field(default_factory=futures.Future)
    sent_at: set[float] = field(default_factory=set)
    delivered_at: set[float] = field(default_factory=set)
    tried_at: float = 0.0


@dataclass(frozen=True, kw_only=True)
class _RunOutbox:
    """The journal that holds a managed run's alerts, and their receivers."""

    journal: EventLog
    receivers: tuple[Receiver, ...]


class AlertDispatcher:
    """Sends the alerts that runs have queued. Each try is journalled before it is sent, and its outcome after.

    The keys are read from `environment` at each use. `say` receives log lines.
    """

    def __init__(self, environment: Mapping[str, str], say: Callable[[str], None]) -> None:
        self._environment = environment
        self._language = current_language()  # here, because other threads do not see --lang
        self._log = say
        self._logged: set[str] = set()
        self._channels: dict[tuple[str, str], _Channel] = {}
        self._runs: dict[str, _RunOutbox] = {}
        self._receivers: dict[str, Receiver] = {}

    def join(self, journal: EventLog, receivers: Sequence[Receiver]) -> None:
        """Register a run. Tries of earlier supervisors count towards the rate limits."""
        known = self._runs.get(journal.run.run_id)
        if known is not None and known.journal is journal:
            return
        receivers = in_effect(receivers, self._environment, self._language)
        self._runs[journal.run.run_id] = _RunOutbox(journal=journal, receivers=receivers)
        for number, receiver in enumerate(receivers):
            self._receivers[receiver.name] = receiver
            channel = self._channel(receiver)
            names = {receiver.name, ""} if number == 0 else {receiver.name}
            channel.sent_at |= {at for name, at in journal.history.sent_at if name in names}
            channel.delivered_at |= {at for name, at in journal.history.delivered_at if name in names}

    def leave(self, run_id: str) -> None:
        """The run's journal is closed: what is still on its way counts as unanswered."""
        self._runs.pop(run_id, None)

    @property
    def busy(self) -> bool:
        """Whether a message is on its way."""
        return any(channel.parts for channel in self._channels.values())

    def wait(self, timeout_s: float) -> None:
        """Let what is on its way arrive (before the end of the process), and record it."""
        futures.wait([channel.answer for channel in self._channels.values() if channel.parts], timeout_s)
        self.collect()

    def held(self, journal: EventLog, receivers: Sequence[Receiver], now: float) -> bool:
        """Whether each pending alert of this run, if any, is muted by quiet hours or a silence."""
        receivers = in_effect(receivers, self._environment, self._language)
        for receiver in receivers:
            mine = waiting(journal.run.run_id, journal.history, names_of(receivers, receiver))
            if mine is None:
                continue
            planned = next_delivery([mine], (), receiver, now)
            if not isinstance(planned, Wait) or code_of(planned.reason) != "notify.muted":
                return False
        return True

    def scrub(self, text: str) -> str:
        """The text without any key that we know of."""
        return scrub_keys(text, self._receivers, self._environment)

    def collect(self) -> None:
        """Record the outcome of every message that has arrived or failed."""
        for channel in self._channels.values():
            if channel.parts and channel.answer.done():
                self._record(channel)

    def deliver(self, journal: EventLog, receivers: Sequence[Receiver], now: float) -> None:
        """Record finished deliveries, then send the next due message to each idle receiver of this run."""
        self.join(journal, receivers)
        self.collect()
        if not journal.history.outbox:
            return
        self._drop_undeliverable(journal, self._runs[journal.run.run_id])
        for receiver in in_effect(receivers, self._environment, self._language):
            bot = webhook_for(receiver, self._environment)
            channel = self._channel(receiver)
            if bot.problem or channel.parts:
                continue
            channel.sent_at = {at for at in channel.sent_at if now - at < _KEPT_S}
            channel.delivered_at = {at for at in channel.delivered_at if now - at < _KEPT_S}
            sent, alone = sorted(channel.sent_at), len(self._runs) < 2
            planned = next_delivery(
                self._pending(receiver), sent, receiver, now, alone=alone, delivered_at=channel.delivered_at
            )
            if isinstance(planned, Deliver):
                self._send(channel, planned, bot, now)

    def _pending(self, receiver: Receiver) -> list[Waiting]:
        """The alerts of all runs for this receiver."""
        found = []
        for run_id, run in self._runs.items():
            history = run.journal.history
            if history.outbox and (box := waiting(run_id, history, names_of(run.receivers, receiver))):
                found.append(replace(box, root=str(run.journal.run.path.absolute().parent)))
        return found

    def _send(self, channel: _Channel, planned: Deliver, bot: Webhook, now: float) -> None:
        """First the intent in each journal, then the effect. A run whose journal does not take it waits."""
        parts = {
            (run_id, receiver): ids
            for (run_id, receiver), ids in planned.parts.items()
            if self._write(run_id, ev.AlertTried(id=ids[0], also=ids[1:], receiver=receiver, at=now))
        }
        if not parts:
            return
        channel.sent_at.add(now)
        channel.tried_at = now
        message = AlertText(
            text=planned.text,
            mentions=planned.mentions,
            title=planned.title,
            severity=planned.severity,
            runs=tuple(dict.fromkeys(run for run, _ in planned.parts)),
            maybe_duplicate=planned.maybe_duplicate,
        )
        channel.parts, channel.answer = parts, futures.Future()
        threading.Thread(
            target=_post, args=(bot, message, channel.answer), name="sender", daemon=True
        ).start()

    def _record(self, channel: _Channel) -> None:
        receiver, answer = channel.receiver, channel.answer.result()
        parts, channel.parts = channel.parts, {}
        for (run_id, name), ids in parts.items():
            fate = classify(
                answer.errcode,
                answer.status,
                tries=self._tries(run_id, ids),
                service=receiver.service,
                reason=answer.reason,
            )
            if fate is DeliveryResult.SENT:
                channel.delivered_at.add(channel.tried_at)
                self._write(run_id, ev.AlertDelivered(id=ids[0], also=ids[1:], receiver=name))
                self._logged.discard(receiver.name)
                continue
            failed = ev.AlertFailed(
                id=ids[0],
                also=ids[1:],
                receiver=name,
                errcode=answer.status if answer.errcode is None else answer.errcode,
                reason=answer.reason,
                permanent=fate is DeliveryResult.DROP,
            )
            self._write(run_id, failed)
            self._log_once(
                receiver.name,
                Message("notify.undelivered", run=run_id, receiver=receiver.name, reason=answer.reason),
            )

    def _tries(self, run_id: str, ids: tuple[str, ...]) -> int:
        run = self._runs.get(run_id)
        outbox = run.journal.history.outbox.values() if run else ()
        return max((state.tries for state in outbox if state.alert.id in ids), default=1)

    def _write(self, run_id: str, body: ev.Body) -> bool:
        """Append to the run's journal. If that fails, the run is unregistered and the others continue."""
        run = self._runs.get(run_id)
        if run is None:
            return False
        try:
            run.journal.append(body)
        except OvertakenError:
            raise
        except Exception as error:  # whatever it is: the message concerns others too
            self._log(Message("notify.outbox_failed", run=run_id, type=type(error).__name__, error=error))
            self.leave(run_id)
            return False
        return True

    def _drop_undeliverable(self, journal: EventLog, run: _RunOutbox) -> None:
        """Record a permanent failure for alerts whose receiver has no key or no longer exists."""
        problems = {item.name: webhook_for(item, self._environment).problem for item in run.receivers}
        for state in list(journal.history.outbox.values()):
            name = state.receiver or (run.receivers[0].name if run.receivers else "")
            missing = (
                Message("notify.unknown_receiver", name=name) if name else Message("notify.no_receivers")
            )
            if problem := problems.get(name, missing):
                reason = aside(Message("notify.not_configured"), problem)
                self._log_once(name, reason)
                journal.append(
                    ev.AlertFailed(
                        id=state.alert.id, receiver=state.receiver, errcode=0, reason=reason, permanent=True
                    )
                )

    def _channel(self, receiver: Receiver) -> _Channel:
        return self._channels.setdefault(channel_key(receiver), _Channel(receiver=receiver))

    def _log_once(self, key: str, text: str) -> None:
        """Until a delivery works again."""
        if key not in self._logged:
            self._logged.add(key)
            self._log(text)


def _post(bot: Webhook, message: AlertText, answer: futures.Future[Answer]) -> None:
    """In a thread, so that a slow webhook never delays the supervisor."""
    try:
        answer.set_result(bot.send(message))
    except Exception as error:  # a thread that dies silently would keep the channel busy for ever
        answer.set_result(Answer(errcode=None, status=0, reason=type(error).__name__))
