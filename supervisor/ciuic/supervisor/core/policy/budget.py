"""Restart budgets and backoff, counted from the journal."""

import zlib

from ciuic.config.sections.supervision import Rule, Supervisor
from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import GenerationHistory, History
from ciuic.formats.journal.outage import OUTAGE_S, is_outage, outage
from ciuic.formats.journal.own_error import is_own_error
from ciuic.formats.snapshots.records import Tier
from ciuic.messages import Message, code_of
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.messages.labels import cause_label
from ciuic.supervisor.core.model.precautions import WITHOUT
from ciuic.supervisor.core.model.reduced import shape_failed
from ciuic.supervisor.core.model.snapshots import (
    IN_MEMORY,
    failed_from_snapshot,
    is_own_failure,
    newest_first,
)
from ciuic.supervisor.core.model.status import failed_step
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.model.warm import failed_warm_start

INFRASTRUCTURE = frozenset(
    {Cause.TIME_LIMIT, Cause.PREEMPTED, Cause.NODE_FAILURE, Cause.CANCELLED, Cause.SLOW, Cause.EARLY_EXIT}
)
# A full disk stops the run wherever it is: the place is chance.
_ANYWHERE = frozenset({Cause.DISK_FULL})
# The error of a save depends on the file at which the space ends.
_OF_A_SAVE = frozenset({Cause.DISK_FULL, Cause.CHECKPOINT})
_JITTER = 0.25
START_S = 60.0


def stop_reason(history: History, failure: Judged, policy: Supervisor) -> Stop | None:
    """None when a restart is earned. First match wins."""
    cause, rule = Cause(failure.cause), policy.rules.get(Cause(failure.cause), Rule())
    # What a snapshot may have caused proves nothing until it has also happened after a resume from disk.
    proves = not failed_from_snapshot(history, history.generation(failure.attempt, failure.generation))
    if failure.verdict == VerdictKind.REFUSED and proves:
        return Stop.of(Message("policy.refused"), failure.reason)
    if cause is Cause.EARLY_EXIT and failure.verdict != VerdictKind.SAVED and rule.retry != "always":
        return Stop.of(Message("completion.stopped"), failure.reason)
    if rule.retry == "never":
        return Stop.of(Message("policy.never_retry", cause=cause), failure.reason)
    if WITHOUT in failure.limits:
        return None
    if cause is Cause.CONFIG and rule.retry == "catalogue":
        return Stop.of(Message("policy.config_error"), failure.reason)
    repeated = _repeated(history, failure, policy) if proves and rule.retry != "always" else None
    spent = _outage_lasts if is_outage(failure) else _all_is_spent
    return repeated or _class_is_spent(history, failure, rule) or spent(history, failure, policy)


def _outage_lasts(history: History, failure: Judged, policy: Supervisor) -> Stop | None:
    """Without steps, a few failures hours apart may be of different outages, with training between them."""
    tries = outage(history)
    if not tries or (seconds := tries[-1].at - tries[0].at) < OUTAGE_S:
        return None
    if (
        failed_step(history, failure) is None
        and not at_start(history, failure)
        and len(tries) < policy.max_failures
    ):
        return None
    return Stop.of(Message("policy.outage", minutes=seconds / 60), failure.reason)


def _repeated(history: History, failure: Judged, policy: Supervisor) -> Stop | None:
    cause, times = cause_label(Cause(failure.cause), failure.entry), _same_in_a_row(history, failure)
    generation = history.generation(failure.attempt, failure.generation)
    if generation is not None and _resumes_fail(history, generation, failure):
        return Stop.of(Message("policy.resumes_fail", cause=cause), failure.reason)
    # A try from memory is cheap. What a node may have caused gets one more, in which that node can be replaced.
    cheap = generation is not None and generation.tier in IN_MEMORY
    spare = cheap and is_own_failure(failure) and not is_own_error(failure)
    if times < policy.same_failure_limit + spare:
        times = _same_without_steps(history, failure) if failed_step(history, failure) is None else 0
        spare = True
    if times < policy.same_failure_limit + spare:
        return None
    code = "policy.repeated_at_start" if failed_step(history, failure) is None else "policy.repeated"
    count = times + _excused(history, failure, times)
    return Stop.of(Message(code, count=count, step=failure.step, cause=cause), failure.reason)


def _same_without_steps(history: History, failure: Judged) -> int:
    """How often the program's own error has come in a row. Only a checkpoint between two would show progress."""
    if history.newest_checkpoint is None or not is_own_error(failure):
        return 0
    signatures = [item.verdict.signature for item in reversed(history.failures)]
    return next(
        (count for count, item in enumerate(signatures) if item != failure.signature), len(signatures)
    )


def _resumes_fail(history: History, generation: GenerationHistory, failure: Judged) -> bool:
    """Whether it has followed the resume from a snapshot, and now that from a checkpoint, without a step between."""
    earlier = (item for at, item in newest_first(history) if at < (failure.attempt, failure.generation))
    if (before := next(earlier, None)) is None or before.failure is None or generation.tier != Tier.DISK:
        return False
    same = bool(failure.signature) and failure.signature == before.failure.signature
    at_once = code_of(failed_from_snapshot(history, before)) == "recovery.no_step"
    return same and at_once and failure.step <= (generation.resume_step or 0)


def _class_is_spent(history: History, failure: Judged, rule: Rule) -> Stop | None:
    """The budget of its class, where the team set one."""
    count = sum(item.verdict.cause == failure.cause for item in history.failures)
    if not rule.budget or count < rule.budget:
        return None
    spent = Message("policy.cause_budget", count=count, cause=failure.cause, limit=rule.budget)
    return Stop.of(spent, failure.reason)


def _all_is_spent(history: History, failure: Judged, policy: Supervisor) -> Stop | None:
    own = infrastructure(failure)
    count = sum(infrastructure(item) is own for item in counted(history))
    limit = policy.max_infrastructure_failures if own else policy.max_failures
    if count < limit:
        return None
    code = "policy.infrastructure_budget" if own else "policy.budget"
    return Stop.of(Message(code, count=count, limit=limit), failure.reason)


def counted(history: History) -> list[Judged]:
    """The failures that use up a number of restarts. An outage is bounded by time; what may be ours is free."""
    failures = (item.verdict for item in history.failures)
    return [item for item in failures if not (is_outage(item) or WITHOUT in item.limits)]


def infrastructure(failure: Judged) -> bool:
    """Whether this failure is the cluster's and not the program's: it has a budget of its own."""
    return failure.cause in INFRASTRUCTURE


def restart_at(history: History, failure: Judged, failed_at: float, policy: Supervisor, now: float) -> float:
    """When the restart may happen: the first at once, then after a wait that doubles, give or take a quarter.

    Two runs that failed together do not start together: each failure has its own share, always the same.
    """
    if failure.verdict in {VerdictKind.SAVED, VerdictKind.DIVERGED, VerdictKind.TOO_SLOW}:
        return now  # planned, or it trains until it is ended: nothing is gained by waiting
    if failed_warm_start(history, failure) or "rejected" in failure.limits or WITHOUT in failure.limits:
        return now
    tries = outage(history)
    before = len(tries or counted(history)) - 1
    place = f"{history.run} {failure.attempt} {failure.generation}"
    wait = jittered(backoff(before, policy.backoff_s, policy.backoff_max_s), place)
    if tries and (left_s := tries[0].at + OUTAGE_S - failed_at) > 0:
        wait = min(wait, left_s)  # the last try comes at the end of the hour
    # A failure that lies in the future was recorded by another clock: waiting for it would be waiting for chance.
    return failed_at + wait if failed_at <= now else now


def backoff(before: int, first_s: float, most_s: float) -> float:
    """Wait after `before` earlier failures: none, then first_s, doubling."""
    return min(most_s, first_s * 2.0 ** min(before - 1, 40)) if before > 0 else 0.0


def jittered(wait_s: float, place: str) -> float:
    """The wait, a quarter more or less as `place` has it: no chance is drawn, so that every tick says the same."""
    share = zlib.crc32(place.encode()) / 0xFFFF_FFFF
    return wait_s * (1.0 - _JITTER + 2 * _JITTER * share)


def _same_step(history: History, other: Judged, failure: Judged) -> bool:
    """Unknown steps are not equal steps, unless both failures came as the program started."""
    if (other.attempt, other.generation) == (failure.attempt, failure.generation):
        return True
    if "calls" in failure.limits and other.limits.get("calls") == failure.limits["calls"]:
        return True  # a deadlock in collectives with the same numbers
    unknown = [item for item in (other, failure) if item.limits.get("step_known") is False]
    return other.step == failure.step and all(at_start(history, item) for item in unknown)


def at_start(history: History, failure: Judged) -> bool:
    generation = history.generation(failure.attempt, failure.generation)
    if generation is None or generation.went_at is None or generation.failed_at is None:
        return True
    saved = history.newest_checkpoint
    trained = generation.recovered or (
        saved and (saved.attempt, saved.generation) == (failure.attempt, failure.generation)
    )
    return not trained and generation.failed_at - generation.went_at - failure.detected_s < START_S


def _same_in_a_row(history: History, failure: Judged) -> int:
    """How often this failure came last, one after the other. Failures that never are deterministic do not count."""
    if not failure.signature:
        return 0
    times = 0
    for item in reversed(history.failures):
        other = item.verdict
        if not other.signature or shape_failed(history, other):
            continue
        same_step = _same_step(history, other, failure)
        if other.signature == failure.signature and (same_step or failure.cause in _ANYWHERE):
            times += 1
        elif not (same_step and {other.cause, failure.cause} <= _OF_A_SAVE):
            break
    return times


def _excused(history: History, failure: Judged, times: int) -> int:
    """Failed warm starts among the last `times` failures of this kind: reported like them, but against no limit."""
    count = 0
    for item in reversed(history.generations):
        if times and item.failure and item.failure.signature == failure.signature:
            count += item.failed_warm_start
            times -= not item.failed_warm_start
    return count
