"""When checkpoints are replicated, and when a lagging replica raises an alert."""

from collections.abc import Iterator

from ciuic.messages import Message
from ciuic.messages.compose import aside
from ciuic.replicas.report import Report
from ciuic.replicas.store import Trouble
from ciuic.replicas.target import Kind, settings_of, wanted
from ciuic.supervisor.core.alerting import warnings
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import duration, one_line
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.case import DecisionInput

_FIRST_WAIT_S = 5.0
_LONGEST_WAIT_S = 600.0
LINGER_S = 6 * 3600.0
"""A run that is over stays in care so long for its last copy."""


def due(case: DecisionInput) -> tuple[Kind, ...]:
    """The copies to make now: something newer is here, the period is over, and a failed try was long enough ago."""
    return tuple(kind for kind in wanted(case.config) if _is_due(case, kind))


def pending(case: DecisionInput) -> bool:
    """Whether a run that is over must be kept in care for its last copies."""
    waited = case.now - case.history.state_at
    missing = any(_is_behind(case.observation, kind) for kind in wanted(case.config))
    return missing and 0 <= waited < LINGER_S


def behind(case: DecisionInput) -> Iterator[Condition]:
    """The newest checkpoint has been in one place only for too long."""
    for kind, report in _reports(case):
        if not _is_overdue(case, kind, report):
            continue
        name, waited = label("replica", kind), duration(case.now - report.behind_since)
        reason = Message("alert.replica_behind", destination=report.where or name, time=waited)
        why = aside(label("trouble", report.trouble or Trouble.BEHIND), one_line(report.text, 500))
        cause = Message("alert.replica_cause", cause=why)
        yield Condition(
            kind="replica_behind",
            reason=reason,
            advice=cause,
            severity="info",
            key=warnings.copy_key(kind, report.behind_since),
            place=f"{int(report.behind_since)}-r{len(case.history.faults)}",
            title=Message("alert.replica_behind_title", replica=name),
            lines=[reason, cause, Message("alert.replica_retry", newest=warnings.copied(report))],
        )


def all_clears(case: DecisionInput) -> Iterator[Action]:
    for kind, report in _reports(case):
        told = warnings.copy_key(kind, report.was_behind_since) in case.history.open_keys
        if told and not _is_overdue(case, kind, report):
            yield from case.tell(warnings.copy_back(case.history, kind, report))


def _reports(case: DecisionInput) -> Iterator[tuple[Kind, Report]]:
    return ((kind, report) for kind in wanted(case.config) if (report := case.observation.copies.get(kind)))


def _is_overdue(case: DecisionInput, kind: Kind, report: Report) -> bool:
    limit = 60 * settings_of(case.config, kind).alert_minutes
    if case.history.state.final and case.local and report.tries > 1:  # its container may exit soon
        limit = 0
    # A script may have deleted the only checkpoint while it was being copied.
    deleted = (
        report.trouble is Trouble.SOURCE
        and case.observation.resume
        and not _is_behind(case.observation, kind)
    )
    return bool(not deleted and report.behind_since and case.now - report.behind_since >= limit)


def _is_behind(observation: Observation, kind: Kind) -> bool:
    newest, report = observation.checkpoint, observation.copies.get(kind)
    if newest is None:
        return False
    mark = (newest.step, newest.attempt, newest.generation)
    return report is None or not report.covers(mark, newest.stamp)


def _is_due(case: DecisionInput, kind: Kind) -> bool:
    if not _is_behind(case.observation, kind):
        return False
    report = case.observation.copies.get(kind)
    if report is None:
        return True
    # A clock that was set back must not stop the copies: what lies in the future is long ago.
    since_try, since_copy = case.now - report.tried_at, case.now - report.copied_at
    wait = min(_LONGEST_WAIT_S, _FIRST_WAIT_S * 2 ** min(10, report.tries - 1)) if report.tries else 0.0
    period = 0.0 if case.history.state.final else 60 * settings_of(case.config, kind).period_minutes
    return not (0 <= since_try < wait) and not (0 <= since_copy < period)
