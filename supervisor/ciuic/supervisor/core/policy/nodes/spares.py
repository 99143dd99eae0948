"""Spares never keep a job from starting; a job that gets fewer than it asked for says so, once."""

from collections.abc import Iterator

from ciuic.formats.journal.history import AttemptHistory
from ciuic.formats.slurm_reasons import depends_on_size, is_provisional
from ciuic.messages import Message
from ciuic.states import JobState
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.actions import Action, DropSpares
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.policy.case import DecisionInput

_SETTLE_S = 120.0  # two rounds of Slurm's main scheduler


def manage_spares(case: DecisionInput, attempt: AttemptHistory) -> tuple[Action, ...]:
    """A request for a range of nodes covers busy and broken ones. Against most limits Slurm counts its upper end."""
    if not (_wants_spares(case) and _limited(case)):
        return ()
    reason = Message("limits.spares_dropped", reason=one_line(case.observation.job.reason, 400))
    told = case.alert([_condition(attempt.number, reason)])
    return (DropSpares(attempt=attempt.number, reason=reason), *told) if told else ()


def missing(case: DecisionInput) -> Iterator[Condition]:
    job, wanted = case.observation.job, case.config.job.spare_nodes
    spares = len(job.nodes) - case.config.job.nodes
    untroubled = (
        case.history.open_failure is None and case.observation.generation == 1 and case.verdict.trains
    )
    if _wants_spares(case) and job.state is JobState.RUNNING and untroubled and 0 <= spares < wanted:
        yield _condition(case.history.at[0], Message("limits.spares_missing", have=spares, wanted=wanted))


def _wants_spares(case: DecisionInput) -> bool:
    config = case.config
    return bool(config.job.spare_nodes) and case.seen and not (case.local or config.supervisor.observe_only)


def reason_may_change(case: DecisionInput, attempt: AttemptHistory) -> bool:
    """Whether it is too early to alert that the job cannot start: Slurm may yet name the limit, or start it."""
    young = attempt.submitted_at is not None and 0 <= case.now - attempt.submitted_at < _SETTLE_S
    shrinks = case.config.job.spare_nodes > 0 and _limited(case)
    return young and (shrinks or is_provisional(case.observation.job.reason))


def _limited(case: DecisionInput) -> bool:
    job = case.observation.job
    return job.state in {JobState.PENDING, JobState.HELD} and depends_on_size(job.reason)


def _condition(attempt: int, reason: str) -> Condition:
    return Condition(
        kind="spares_missing",
        reason=reason,
        severity="info",
        key=f"spares:{attempt}",
        place=f"a{attempt:04d}",
        title=Message("limits.spares_title"),
    )
