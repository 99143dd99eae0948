"""Formats a `RunView`, its events and its metrics as `ciuic report --json`. The HTML page uses only this data."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.events import Finding
from ciuic.formats.journal.happened import fault_time, time_of
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History
from ciuic.messages import join
from ciuic.supervisor.core.messages.checks import resume_lines
from ciuic.supervisor.core.model.goodput import FaultCost, failed_starts, seconds_lost, stopped_at
from ciuic.supervisor.core.model.status import failed_step
from ciuic.supervisor.report.curves import Curves, Point
from ciuic.supervisor.report.outputs import (
    Attempt,
    CauseCost,
    Cost,
    EffectiveTime,
    Fault,
    Generation,
    Metrics,
    Notice,
    RecoveredFault,
    ReportOutput,
    Series,
    Span,
)
from ciuic.supervisor.view.incidents import incidents
from ciuic.supervisor.view.run_view import RunView
from ciuic.supervisor.view.status import alerts, speed_output, summary
from ciuic.supervisor.view.summary import recommendation

VERSION: Final = 1


def report_output(view: RunView, events: Sequence[ev.Event], curves: Curves) -> ReportOutput:
    """The whole report."""
    history, config, lost = view.history, view.config, view.time
    events = (*events, *view.unrecorded)
    return {
        "version": VERSION,
        **summary(view),
        "speed": speed_output(view, ranks=True),
        "advice": recommendation(view, "ciuic") or None,
        "name": config.run.name if config else view.run,
        "labels": dict(config.metadata.labels) if config else {},
        "made_at": round(view.at, 3),
        "made_by": history.version,
        "created_at": history.created_at or None,
        "state_at": history.state_at or None,
        "save_problem": view.save_problem,
        "reports_progress": view.reports_progress,
        "effective_time": _effective(view),
        "lost_time": _by_cause(view),
        "attempts": [attempt_facts(attempt) for attempt in history.attempts],
        "incidents": incidents(view),
        "faults": [_recovered(cost, view) for cost in lost.faults],
        "open_fault": _fault(lost.open_fault, view) if lost.open_fault else None,
        "notices": _notices(events),
        "checkpoints": [
            {"at": at, "step": body.step, "attempt": body.attempt, "generation": body.generation}
            for at, body in of_kind(events, ev.CheckpointSeen)
        ],
        "suspensions": suspensions(history, events),
        "stalls": stalls(history),
        "profiles": [
            {
                "at": at,
                "first_step": body.first_step,
                "ranks": list(body.ranks),
                "order": body.order,
                "path": body.path,
                "digest": dict(body.digest),
            }
            for at, body in of_kind(events, ev.ProfileKept)
        ],
        "alerts": alerts(view),
        "journal_problems": list(history.damaged),
        "metrics": _metrics(curves, history),
    }


def _effective(view: RunView) -> EffectiveTime:
    lost, total = view.time, _cost("", view.time.all_faults, view)
    known = lost.elapsed_s is not None
    started = any(item.went_at is not None for item in view.history.generations)
    return {
        "ratio": view.ettr,
        "elapsed_s": _rounded(lost.elapsed_s),
        "lost_s": _rounded(lost.lost_s),
        "detection_s": _rounded(total["detection_s"] + lost.stalled_s) if known else None,
        "restart_s": total["restart_s"] if known else None,
        "repeated_s": total["repeated_s"] if known else None,
        "queue_s": _rounded(lost.queue_s) if started else None,
        "suspended_s": _rounded(lost.suspended_s) if known else None,
        "stalled_s": round(lost.stalled_s, 3),
    }


def _by_cause(view: RunView) -> list[CauseCost]:
    """One row per cause, the most expensive first."""
    groups: dict[str, list[FaultCost]] = defaultdict(list)
    for cost in view.time.all_faults:
        groups[cost.cause].append(cost)
    rows: list[CauseCost] = [
        {**_cost(cause, costs, view), "faults": len(costs)} for cause, costs in groups.items()
    ]
    return sorted(rows, key=lambda row: -row["lost_s"])


def _cost(cause: str, costs: Sequence[FaultCost], view: RunView) -> Cost:
    repeated = [cost.repeated_s for cost in costs if cost.repeated_s is not None]
    failed = [(attempt.number, item.number) for attempt, item in failed_starts(view.history)]

    def failures(cost: FaultCost) -> int:
        """A restart may fail again before the run has recovered."""
        fault, unrecovered = cost.fault, cost is view.time.open_fault
        end = len(failed) if unrecovered else bisect_left(failed, (fault.attempt, fault.generation))
        return end - bisect_left(failed, (fault.failed_attempt, fault.failed_generation))

    return {
        "cause": cause,
        "failures": sum(map(failures, costs)),
        "detection_s": round(sum(cost.detect_s for cost in costs), 3),
        "restart_s": round(sum(cost.restart_s for cost in costs), 3),
        "queue_s": round(sum(cost.queue_s for cost in costs), 3),
        "repeated_steps": sum(cost.fault.repeated_steps for cost in costs),
        "repeated_s": round(sum(repeated), 3) if len(repeated) == len(costs) else None,
        "lost_s": round(sum(map(seconds_lost, costs)), 3),
    }


def attempt_facts(attempt: AttemptHistory) -> Attempt:
    """One job and its starts of the workers."""
    return {
        "number": attempt.number,
        "job_id": attempt.job_id or None,
        "reason": attempt.reason,
        "excluded": list(attempt.exclude),
        "intended_at": attempt.intended_at,
        "submitted_at": attempt.submitted_at,
        "ended_at": attempt.ended_at,
        "job_state": attempt.ended.job_state if attempt.ended else None,
        "end_reason": attempt.ended.reason if attempt.ended else None,
        "generations": [_generation(attempt, item) for item in attempt.generations],
    }


def _generation(attempt: AttemptHistory, item: GenerationHistory) -> Generation:
    failure = item.failure
    suspects, phase = item.accused
    alone = History(attempts=(attempt,))
    return {
        "number": item.number,
        "nodes": list(item.members),
        "reason": item.reason or None,
        "intended_at": item.intended_at,
        "went_at": item.went_at,
        "resumed_at": item.resumed_at,
        "first_step": item.resume_step,
        "restored_from": item.restored_from or None,
        "tier": item.tier or None,
        "fallback": item.fallback or None,
        "recovery": join(resume_lines(alone, (attempt.number, item.number))) or None,
        "recovered_at_step": item.recovered.step if item.recovered else None,
        "after_fault": item.after_fault,
        "recovered_at": item.recovered_at,
        "fault_at": fault_time(item),
        "failed_at": item.failed_at,
        "verdict": failure.verdict if failure else None,
        "cause": failure.cause if failure else None,
        "failure": failure.reason if failure else None,
        "failed_step": failed_step(alone, failure),
        "suspects": list(suspects),
        "phase": phase or None,
        "suspect_nodes": list(failure.nodes) if failure else [],
        "detected_s": failure.detected_s if failure else None,
        "lines": list(failure.lines) if failure else [],
        "evidence": item.evidence.path if item.evidence else None,
        "digest": dict(item.evidence.digest) if item.evidence else {},
    }


def _fault(cost: FaultCost, view: RunView) -> Fault:
    at = [cost.fault.failed_attempt, cost.fault.failed_generation]
    failed = view.history.generation(*at)
    return {"at": fault_time(failed) if failed else None, "failed": at, **_cost(cost.cause, [cost], view)}


def _recovered(cost: FaultCost, view: RunView) -> RecoveredFault:
    fault = cost.fault
    return {**_fault(cost, view), "recovered": [fault.attempt, fault.generation], "step": fault.step}


def _after_fault(at: tuple[int, int], history: History) -> bool:
    """Whether a fault, recovered or not, caused the start of this generation."""
    if (failure := history.open_failure) and at > (failure.verdict.attempt, failure.verdict.generation):
        return True
    return any(
        (fault.failed_attempt, fault.failed_generation) < at <= (fault.attempt, fault.generation)
        for fault in history.faults
    )


def suspensions(history: History, events: Sequence[ev.Event]) -> list[Span]:
    """The times in which Slurm had suspended a job, without those whose end no supervisor saw."""
    found: list[Span] = [
        {"attempt": body.attempt, "started_at": round(at - body.suspended_s, 3), "ended_at": at}
        for at, body in of_kind(events, ev.SuspensionEnded)
        if body.suspended_s
    ]
    attempt = history.newest
    if attempt and attempt.suspended_at is not None and not attempt.ended and not history.state.final:
        found.append({"attempt": attempt.number, "started_at": attempt.suspended_at, "ended_at": None})
    return found


def stalls(history: History) -> list[Span]:
    """The newest, without those that are part of a failure."""
    ends = ((it, it.over_at or stopped_at(history, it)) for it in history.stalls)
    return [
        {"attempt": it.seen.attempt, "started_at": round(it.began_at, 3), "ended_at": end}
        for it, end in ends
        if end or (it is history.open_stall and not history.state.final)
    ]


def _notices(events: Sequence[ev.Event]) -> list[Notice]:
    found: list[Notice] = [
        {"at": at, "verdict": body.verdict, "cause": body.cause, "step": body.step, "reason": body.reason}
        for at, body in of_kind(events, ev.Noticed)
    ]
    found += [
        {"at": at, "verdict": body.result, "cause": "integrity", "step": body.step, "reason": body.reason}
        for at, body in of_kind(events, Finding)
    ]
    return sorted(found, key=lambda notice: notice["at"])


def of_kind(events: Iterable[ev.Event], kind: type[ev.Body]) -> Iterable[tuple[float, Any]]:
    """Time and body of the events of a kind; what an overtaken supervisor wrote does not count."""
    epoch = 0
    for event in events:
        if event.epoch < epoch:
            continue
        epoch = event.epoch
        if type(event.body) is kind:
            yield time_of(event), event.body


def _metrics(curves: Curves, history: History) -> Metrics:
    elsewhere = sum(count for at, count in curves.done_again_by.items() if not _after_fault(at, history))
    return {
        "steps_in_bucket": curves.width,
        "rows": curves.rows,
        "rows_done_again": curves.undone_rows,
        "rows_done_again_without_fault": elsewhere,
        "last_steps": {"{}.{}".format(*at): step for at, step in curves.last_steps.items() if step},
        "dropped_steps": curves.dropped,
        "not_finite": [
            {"step": key * curves.width, "count": count} for key, count in sorted(curves.broken.items())
        ],
        "batch_changes": [{"step": step, "reason": reason} for step, reason in curves.changes],
        "series": {name: _series(points, curves.width) for name, points in curves.points.items() if points},
        "done_again": _series(curves.undone, curves.width),
    }


def _series(points: dict[int, Point], width: int) -> Series:
    """Columns: the bucket's first step, and the least, the greatest and the mean value in it."""
    keys = sorted(points)
    return {
        "step": [key * width for key in keys],
        "low": [_short(points[key].low) for key in keys],
        "high": [_short(points[key].high) for key in keys],
        "mean": [_short(points[key].mean) for key in keys],
    }


def _short(value: float) -> float:
    """Six digits are what a chart can show."""
    return float(f"{value:.6g}")


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 3)
