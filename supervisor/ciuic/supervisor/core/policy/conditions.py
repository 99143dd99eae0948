"""The one list of a run's conditions. Alerts and all views only format it.

A source yields what holds now, and remembers nothing. To add a condition, add a source to one of the two tables.
"""

from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime

from ciuic.config.executors import executor_of
from ciuic.formats.protocol.non_finite import WEIGHTS
from ciuic.formats.protocol.runaway_output import runaway_output
from ciuic.formats.slurm_reasons import never_clears, remedy, subject_of
from ciuic.formats.snapshots.report import Mode
from ciuic.messages import Message
from ciuic.messages.compose import because, public
from ciuic.states import Cause, JobState, VerdictKind
from ciuic.supervisor.core.alerting import warnings
from ciuic.supervisor.core.alerting.alert import advice
from ciuic.supervisor.core.detect import non_finite
from ciuic.supervisor.core.detect import unwatched as _unwatched
from ciuic.supervisor.core.messages.checks import inexact
from ciuic.supervisor.core.messages.events import skipped_samples
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.snapshots import degradation
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.condition import SEVERITIES, Condition
from ciuic.supervisor.core.model.snapshots import degraded
from ciuic.supervisor.core.policy import flush, integrity, replication, resuming, stalls
from ciuic.supervisor.core.policy import warnings as _warnings
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.guards import waits_for_variables
from ciuic.supervisor.core.policy.nodes import spares

_SUSPENDED_S = 600.0  # gang scheduling suspends a job twice a minute
_QUEUED_S = 86_400.0
_FAILED_SUBMISSIONS = 3
_COMMAND_SUBMITS_S = 10.0  # a `--follow` may have the variables that the supervisor lacks

Source = Callable[[DecisionInput], Iterable[Condition]]


def conditions(case: DecisionInput, disk_problem: str = "") -> list[Condition]:
    """The most urgent first. `disk_problem`: why the run directory cannot be written."""
    found = [warnings.unwritable(disk_problem)] if disk_problem else []
    found += [*of_run(case), *(of_job(case) if case.has_job else _after_job(case))]
    return sorted(found, key=lambda item: SEVERITIES.index(item.severity))


def of_run(case: DecisionInput) -> Iterator[Condition]:
    """Those that can hold without a job."""
    return (item for source in _OF_RUN for item in source(case))


def of_job(case: DecisionInput) -> Iterator[Condition]:
    """Those that end with the newest attempt."""
    return (item for source in _OF_JOB for item in source(case))


def _after_job(case: DecisionInput) -> Iterator[Condition]:
    """They still explain missing output, and a resume from disk."""
    yield from _output(case)
    for item in degraded(case.history, case.observation, ended=True) if case.history.state.final else ():
        if item.mode is Mode.OFF and not item.restarting:
            reason = degradation(item.mode, item.nodes, item.reason)
            yield Condition(kind="snapshots_off", reason=reason, severity="note")


def _result(case: DecisionInput) -> Iterator[Condition]:
    """Their alerts are those of the resume and of the failure."""
    if reason := inexact(case.history):
        advice = Message("resume_check.may_differ")
        yield Condition(kind="inexact_resume", reason=reason, advice=advice, lasting=True)
    if reason := skipped_samples(case.history.skip_windows):
        yield Condition(kind="skipped_samples", reason=one_line(reason), severity="info", lasting=True)


def _setup(case: DecisionInput) -> Iterator[Condition]:
    config = case.config
    if config.supervisor.observe_only:
        yield Condition(kind="observe_only", reason=Message("view.observed"), severity="note")
    if not config.metadata.watched and not case.history.state.final:
        yield Condition(kind="unmanaged", reason=Message("view.unmanaged"), severity="note")
    if keys := ", ".join(config.passed_over):
        yield Condition(
            kind="unknown_settings", reason=Message("view.unknown_settings", keys=keys), severity="info"
        )
    for problem in case.history.damaged:
        yield Condition(kind="journal_damaged", reason=Message("view.damaged", what=problem), severity="info")


def _notices(case: DecisionInput) -> Iterator[Condition]:
    for notice in case.history.notices.values():
        if notice.over is not None:
            continue
        seen, verdict = notice.seen, case.verdict
        reason = verdict.reason if verdict.told and verdict.cause == seen.cause else seen.reason
        fix = Message("alert.fix", fix=advice(seen))
        weights = seen.limits.get(non_finite.KEY) == WEIGHTS
        goes_on = Message("numerics.goes_on" if weights else "alert.training_continues")
        lingers = seen.limits.get("lingers")
        yield Condition(
            kind=seen.verdict,
            reason=reason,
            advice=fix,
            key=notice.key,
            place=f"s{seen.step}",
            title=Message("completion.lingering_title") if lingers else label("cause", seen.cause),
            lines=[seen.reason, "" if seen.verdict == VerdictKind.SILENT else goes_on, fix],
        )


def _saves(case: DecisionInput) -> Iterator[Condition]:
    history, newest = case.history, case.history.newest_checkpoint
    if not history.saves_failing or (failure := history.save_failure) is None:
        return
    fix = Message("alert.fix", fix=label("savefix", failure.cause))
    yield Condition(
        kind="saves_failing",
        reason=Message("view.save_problem", why=failure.reason),
        advice=fix,
        severity="critical",
        key=warnings.saves_failing_key(history),
        place=f"a{failure.attempt:04d}-g{failure.generation:04d}",
        title=Message("alert.save_failed_title", cause=label("cause", failure.cause)),
        lines=[
            Message("alert.save_failed", step=failure.step, reason=one_line(failure.reason, 500)),
            Message("alert.unsaved_since", step=newest.step) if newest else Message("alert.nothing_saved"),
            fix,
        ],
    )


def _output(case: DecisionInput) -> Iterator[Condition]:
    if case.seen and (flood := runaway_output(beat for _, beat in case.observation.agents)):
        title, advice = Message("output.title"), Message("output.advice", run=case.history.run)
        yield Condition(
            kind="runaway_output",
            reason=because(title, flood),
            advice=advice,
            key=f"output:{case.history.at[0]}",
            title=title,
            lines=[flood, advice],
        )


def _snapshots(case: DecisionInput) -> Iterator[Condition]:
    """One alert for all nodes and generations; for replicas one in each attempt, whose memory limits are fixed."""
    found = degraded(case.history, case.observation)
    for item in found:
        kind, reason = f"snapshots_{item.mode}", degradation(item.mode, item.nodes, item.reason)
        off = item.mode is Mode.OFF
        if item.restarting or item.is_inherent if off else not item.lacks_memory or found[1:]:
            yield Condition(kind=kind, reason=reason, severity="note")
            continue
        yield Condition(
            kind=kind,
            reason=reason,
            advice=Message(f"recovery.{item.mode}_advice"),
            key=warnings.SNAPSHOTS_OFF if off else f"snapshots:local:{case.history.at[0]}",
            place="a{:04d}-g{:04d}".format(*case.history.at) if off else "",
            title=Message(f"recovery.{item.mode}_title"),
        )


def _nodes(case: DecisionInput) -> Iterator[Condition]:
    history, generation, failure = case.history, case.generation, case.failure
    if unwatched := case.verdict.limits.get(_unwatched.KEY):
        yield Condition(
            kind="unwatched",
            reason=unwatched,
            advice=Message("detect.unwatched_advice", run=history.run),
            key="unwatched:{}:{}".format(*history.at),
            title=Message("detect.unwatched_title"),
        )
    if generation is not None and generation.reduced and failure is None:  # the restart's alert has said so
        yield Condition(kind="fewer_nodes", reason=Message("shapes.size", reduced=generation.reduced))
    # The alert of a failed launch names the node itself, and a local run has no other node to offer.
    if failure is not None and (case.local or failure.cause in {Cause.LAUNCH, Cause.CONFIG}):
        return
    replaced = not executor_of(case.config.job).nodes_join
    for found in (body for _, body in history.left_out if body.attempt == history.at[0]):
        why = one_line(found.reason, 500)
        reason = Message("event.node_excluded", node=found.node, reason=why)
        advice = Message("alert.unhealthy_advice" if replaced else "platform.unhealthy", node=found.node)
        yield Condition(
            kind="node_excluded",
            reason=reason,
            advice=advice,
            key=f"left-out:{found.attempt}:{found.node}",
            place=f"a{found.attempt:04d}-{found.node}",
            title=Message("alert.unhealthy_title", node=found.node),
            lines=[reason if replaced else public(why), advice],
        )


def held(case: DecisionInput) -> Iterator[Condition]:
    """A job that somebody must release, or that stays suspended."""
    job, newest = case.observation.job, case.newest
    if newest is None or not case.seen or job.state is not JobState.HELD:
        return
    key, place = warnings.held_key(newest.number), f"a{newest.number:04d}-r{len(case.history.faults)}"
    stopped_s = case.verdict.detected_s if case.verdict.kind is VerdictKind.SUSPENDED else 0.0
    if job.suspended and max(stopped_s, case.now - (newest.suspended_at or case.now)) > _SUSPENDED_S:
        yield Condition(
            kind="job_suspended",
            reason=Message("interruptions.suspended", job=job.job_id, state=job.reason),
            advice=Message("alert.no_action_needed"),
            key=key,
            place=f"{place}-suspended",
            title=Message("interruptions.suspended_title"),
        )
    elif not job.suspended and not spares.reason_may_change(case, newest):
        code = "limits.never_starts" if never_clears(job.reason) else "alert.held"
        yield Condition(
            kind="job_held",
            reason=Message(code, reason=one_line(job.reason, 400), advice=remedy(subject_of(job.reason))),
            key=key,
            place=place,
            title=Message("alert.held_title"),
            asks=True,
        )


def _slurm(case: DecisionInput) -> Iterator[Condition]:
    """It is shown once it is recorded, and alerted once it has lasted, unless the run as a whole is unknown."""
    job, silent = case.observation.job, case.history.queue_silent
    long = job.state is JobState.UNKNOWN and job.age_s >= case.config.monitor.unknown_alert_s
    due = case.seen and long and case.verdict.kind is not VerdictKind.UNKNOWN
    if due or silent:
        yield slurm_silent(case, job.age_s, due=due)


def slurm_silent(case: DecisionInput, lasted_s: float, *, due: bool = True) -> Condition:
    history, job = case.history, case.observation.job
    since, why = history.queue_silent or (case.now - lasted_s, job.reason)
    at = datetime.fromtimestamp(since, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    episode = str(int(since)) if history.queue_silent else f"a{history.at[0]:04d}"
    return Condition(
        kind="slurm_silent",
        reason=Message("view.queue_silent", at=at, why=why),
        key=f"queue:{episode}" if due else "",
        place=episode,
        title=Message("alert.slurm_down_title"),
        lines=[Message("alert.slurm_down", seconds=lasted_s, reason=one_line(job.reason, 400))],
    )


def _waiting(case: DecisionInput) -> Iterator[Condition]:
    """A job that is not submitted, or still waits for its nodes."""
    history, newest = case.history, case.newest
    assert newest is not None
    pending = case.verdict.kind is VerdictKind.PENDING and case.job_state is JobState.PENDING
    if waits_for_variables(history):
        if not (0 <= case.now - (newest.submit_failed_at or 0) < _COMMAND_SUBMITS_S or case.job_state.alive):
            title, key = Message("run_command.variables_title"), f"variables:{newest.number}"
            yield Condition(kind="submission", reason=newest.submit_failure, key=key, title=title, asks=True)
    elif case.unborn and newest.submit_failures >= _FAILED_SUBMISSIONS and not newest.submit_impossible:
        why = one_line(newest.submit_failure, 600)
        yield Condition(
            kind="submission",
            reason=Message("alert.submit_failed", count=newest.submit_failures, reason=why),
            key=f"submit:{newest.number}",
            place=f"a{newest.number:04d}-r{len(history.faults)}",
            title=Message("alert.submit_failed_title"),
        )
    elif pending and newest.submitted_at is not None and case.now - newest.submitted_at >= _QUEUED_S:
        yield Condition(
            kind="job_queued",
            reason=case.verdict.reason,
            key=f"queued:{newest.number}",
            place=f"a{newest.number:04d}",
            title=Message("waits.queued_title", hours=(case.now - newest.submitted_at) / 3600),
        )


_OF_RUN: tuple[Source, ...] = (
    _result,
    _warnings.standing,
    flush.no_room,
    integrity.findings,
    replication.behind,
    _setup,
)
_OF_JOB: tuple[Source, ...] = (
    _notices,
    stalls.lasting,
    _saves,
    _output,
    resuming.risks,
    _snapshots,
    _nodes,
    spares.missing,
    held,
    _slurm,
    _waiting,
)
