"""What is done about a stall: its stacks are collected once, a long one is alerted, and its end is learned."""

from collections.abc import Iterator

from ciuic.config import RunConfig
from ciuic.config.sections.monitor import Monitor
from ciuic.formats.journal.events import AlertQueued, NoticeOver
from ciuic.formats.journal.history import History, Notice
from ciuic.formats.protocol.control import OrderKind
from ciuic.messages import Message
from ciuic.states import Cause, Phase, VerdictKind
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.detect.hang import standstill_of
from ciuic.supervisor.core.detect.stall import stall_evidence
from ciuic.supervisor.core.detect.timeouts import usual_of
from ciuic.supervisor.core.messages.events import summary
from ciuic.supervisor.core.model.actions import Action, TakeEvidence
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.case import DecisionInput

_ALERT_SHARE = 0.5  # of the grace period; shorter stalls are only shown and journalled


def is_new(history: History) -> bool:
    """Whether a stall that is observed now is not journalled yet. One of a generation that is over never is."""
    last, generation = history.stalls[-1] if history.stalls else None, history.generation(*history.at)
    if history.newest is None or history.newest.ended or (generation and generation.failure):
        return False
    return last is None or last.over is not None or (last.seen.attempt, last.seen.generation) < history.at


def ended(history: History, observation: Observation, config: RunConfig) -> tuple[NoticeOver, ...]:
    """The end of the open stall, if this observation shows progress."""
    stall = history.open_stall
    if stall is None or (observation.attempt, observation.generation) != history.at:
        return ()
    if observation.step <= stall.seen.step:
        # Suspects and verdict can change without progress. The idle time only falls with it.
        found = standstill_of(
            JudgeInput(observation=observation, history=history, config=config, now=stall.at)
        )
        if found is None or found.idle_s >= stall.seen.limits["stalled_s"]:
            return ()
    return (
        NoticeOver(
            cause=Cause.HANG,
            reason=Message("stall.ended"),
            step=observation.step if stall.seen.limits.get("step_known", True) else -1,
            longest_s=_longest_s(stall, observation),
        ),
    )


def _longest_s(stall: Notice, observation: Observation) -> float:
    """The most that the stall can have lasted. The journal's times also count a suspension or a supervisor's absence."""
    limits = stall.seen.limits
    phase = Phase[limits["learned_as"].upper()]
    measured = usual_of(phase, observation.usual)
    if phase is Phase.UNKNOWN and max(observation.usual.values(), default=0.0) >= limits["stalled_s"]:
        measured = max(observation.usual.values())
    return float(
        max(
            limits["stalled_s"], limits["stalled_s"] + observation.watched_s if measured is None else measured
        )
    )


def respond(case: DecisionInput) -> tuple[Action, ...]:
    """The dump of a stall that lasts, or the all-clear of one that was alerted."""
    history, stall = case.history, case.history.open_stall
    told = [item for item in history.stalls if item.over is not None and item.key in history.open_keys]
    actions = tuple(action for item in told for action in case.tell(_all_clear(history, item)))
    return (*actions, *_dump(case, stall)) if stall and case.verdict.kind is VerdictKind.STALLED else actions


def _dump(case: DecisionInput, stall: Notice) -> tuple[Action, ...]:
    control, order = case.observation.control, stall.dump_order
    if control is None or order in case.history.dumps or any(item.id == order for item in control.orders):
        return ()
    reason = Message("stall.dump")
    return (TakeEvidence(attempt=control.attempt, order=order, kind=OrderKind.DUMP, reason=reason),)


def _all_clear(history: History, stall: Notice) -> AlertQueued:
    return build_alert(
        history,
        key=stall.over_key,
        ends=stall.key,
        answers="warning",
        place=f"s{stall.seen.step}",
        severity="info",
        title=Message("stall.ended_title"),
        lines=[Message("stall.ended_event")],
    )


def lasting(case: DecisionInput) -> Iterator[Condition]:
    stall, verdict, evidence = case.history.open_stall, case.verdict, stall_evidence(case.history)
    if stall is None or verdict.kind is not VerdictKind.STALLED:
        return
    grace_s = case.config.monitor.grace_s or Monitor().grace_s
    due = verdict.limits["stalled_s"] > verdict.limits["limit_s"] + _ALERT_SHARE * grace_s
    yield Condition(
        kind="stalled",
        reason=verdict.reason,
        key=stall.key if due else "",
        place=f"s{stall.seen.step}",
        title=Message("stall.title"),
        lines=[
            verdict.reason,
            Message("alert.stacks", summary=summary(evidence.digest)) if evidence and evidence.digest else "",
            Message("event.evidence", path=evidence.path) if evidence else "",
        ],
    )
