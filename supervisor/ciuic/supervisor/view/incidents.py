"""One record for each failure of a run, with what it has cost. Every table of failures shows these."""

from bisect import bisect_right

from ciuic.formats.journal.happened import fault_time
from ciuic.formats.journal.history import GenerationHistory
from ciuic.messages import join
from ciuic.supervisor.core.messages.checks import resume_lines
from ciuic.supervisor.core.model.goodput import FaultCost, failed_starts, seconds_lost
from ciuic.supervisor.core.model.status import failed_step
from ciuic.supervisor.view.outputs import Incident
from ciuic.supervisor.view.run_view import RunView


def incidents(view: RunView, newest: int = 0) -> list[Incident]:
    """The oldest first; with `newest`, only so many. A restart that fails counts with the failure that it answers."""
    costs = {(it.fault.failed_attempt, it.fault.failed_generation): it for it in view.time.all_faults}
    firsts, found = sorted(costs), []
    for attempt, item in failed_starts(view.history)[-newest:]:
        at = (attempt.number, item.number)
        record, before = _failure(view, at, item), bisect_right(firsts, at)
        if at in costs:
            record = _with_cost(view, record, costs[at])
        elif before:
            record["counted_with"] = list(firsts[before - 1])
        found.append(record)
    return found


def _failure(view: RunView, at: tuple[int, int], item: GenerationHistory) -> Incident:
    assert item.failure is not None
    return {
        "failed": list(at),
        "at": fault_time(item),
        "verdict": item.failure.verdict,
        "cause": item.failure.cause,
        "step": failed_step(view.history, item.failure),
        "reason": item.failure.reason,
        "counted_with": None,
        "detection_s": None,
        "restart_s": None,
        "repeated_steps": None,
        "lost_s": None,
        "lost_known": False,
        "recovery": None,
    }


def _with_cost(view: RunView, record: Incident, cost: FaultCost) -> Incident:
    recovered = cost is not view.time.open_fault
    restarted = recovered or view.history.at > tuple(record["failed"])
    resume = resume_lines(view.history, (cost.fault.attempt, cost.fault.generation)) if recovered else []
    return {
        **record,
        "detection_s": round(cost.detect_s, 3),
        "restart_s": round(cost.restart_s, 3) if restarted else None,
        "repeated_steps": cost.repeated_steps,
        "lost_s": round(seconds_lost(cost), 1),
        "lost_known": cost.repeated_s is not None,
        "recovery": join(resume) or None,
    }
