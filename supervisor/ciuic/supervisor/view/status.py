"""Formats a `RunView` as the JSON of `ciuic status` and `ciuic explain`."""

from collections.abc import Sequence

from ciuic.config.receivers import in_effect
from ciuic.config.sections.alerts import DEFAULTS, Receiver
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History
from ciuic.formats.protocol.capabilities import words_of
from ciuic.formats.protocol.runaway_output import runaway_output
from ciuic.messages import join
from ciuic.replicas.report import Report
from ciuic.replicas.target import Kind
from ciuic.supervisor.core.alerting.outbox import names_of, next_delivery, waiting
from ciuic.supervisor.core.messages.checks import inexact
from ciuic.supervisor.core.model.actions import Action, Wait
from ciuic.supervisor.core.model.capabilities import capabilities
from ciuic.supervisor.core.model.goodput import reached_step
from ciuic.supervisor.core.model.progress_sources import knows_step, signal_of
from ciuic.supervisor.core.model.replay import unrepaired
from ciuic.supervisor.core.model.status import failed_step
from ciuic.supervisor.view.incidents import incidents
from ciuic.supervisor.view.outputs import (
    Alerts,
    Attempt,
    Comparison,
    ExplainOutput,
    Generation,
    NewestCheckpoint,
    Replica,
    RunRow,
    SpeedOutput,
    StatusOutput,
    Summary,
)
from ciuic.supervisor.view.run_view import RunView
from ciuic.supervisor.view.summary import described


def summary(view: RunView) -> Summary:
    """The keys that status, explain and report share."""
    return {
        "run": view.run,
        "state": view.state,
        "reason": view.reason,
        "trouble": view.trouble,
        "stall": view.stall,
        "conditions": [
            {
                "kind": it.kind,
                "severity": it.severity,
                "reason": it.reason,
                "advice": it.advice or None,
                "lasting": it.lasting,
            }
            for it in view.conditions
        ],
        "since": view.since,
        "step": view.step,
        "target_step": view.target_step,
        "newest_checkpoint": _newest_checkpoint(view),
        "resumed": view.resumed,
        "reduced": view.reduced,
        "failures": view.failures,
        "ettr": view.ettr,
        "speed": speed_output(view),
    }


def speed_output(view: RunView, *, ranks: bool = False) -> SpeedOutput:
    speed, (reason, advice, unmeasured) = view.speed, view.speed_words
    found: SpeedOutput = {
        "limited_by": speed.limit.limited_by if speed else None,
        "slow_ranks": sorted(item.rank for item in speed.limit.slow) if speed else [],
        "step_s": speed.step_s if speed else None,
        "samples_per_s": speed.per_second("samples") if speed else None,
        "tokens_per_s": speed.per_second("tokens") if speed else None,
        "mfu": speed.mfu if speed else None,
        "reason": reason or None,
        "advice": advice or None,
        "unmeasured": unmeasured or None,
    }
    if ranks and speed:
        found["ranks"] = [
            {"rank": it.rank, "node": it.node, "phases": speed.phases(it)} for it in speed.ranks
        ]
    return found


def _newest_checkpoint(view: RunView) -> NewestCheckpoint | None:
    saved = view.observation.checkpoint
    if saved is None:
        return None
    found: NewestCheckpoint = {"step": saved.step, "path": saved.path, "valid": True}
    return found if saved.step_known else {**found, "step_known": False}


def run_row(view: RunView) -> RunRow:
    """One entry of the run list."""
    config, queue = view.config, view.queue_problem
    findings = (it.reason for _, it in reversed(view.history.findings) if it.attempt == view.history.at[0])
    return {
        **summary(view),
        "left_s": view.left_s,
        "snapshots": view.snapshots,
        "copies": [_copy(kind, report, view.at) for kind, report in view.observation.copies.items()],
        "hot": dict(view.history.hot),
        "requests": [{"kind": item.kind.value, "by": item.by} for item in view.observation.requests],
        "alerts": alerts(view),
        "journal_problems": list(view.history.damaged),
        "queue_problem": {"since": queue[0], "reason": queue[1]} if queue else None,
        "save_problem": view.save_problem,
        "finding": unrepaired(view.history) or next(findings, None),
        "resume_problem": inexact(view.history) or None,
        "warning": join(item.reason for item in view.history.warnings.values()) or None,
        "skipped_samples": [list(window) for window in view.history.skip_windows],
        "disk_problem": view.disk_problem or None,
        "output_problem": runaway_output(beat for _, beat in view.observation.agents) or None,
        "watched": config is None or config.metadata.watched,
        "observe_only": config is not None and config.supervisor.observe_only,
        "unknown_settings": list(config.passed_over) if config else [],
    }


def status_output(view: RunView) -> StatusOutput:
    """One run with its attempts and ranks."""
    return {
        "version": 1,
        **run_row(view),
        "speed": speed_output(view, ranks=True),
        "attempts": [_attempt(attempt, view) for attempt in view.history.attempts],
        "ranks": [
            {
                "rank": one.rank,
                "node": seen.node,
                "pid": one.pid,
                "phase": one.phase.word,
                "step": one.step,
                "step_known": knows_step(one),
                "source": signal_of(one),
            }
            for seen, one in view.observation.workers
            if not one.stand_in
        ],
        "commands": [
            {"node": seen.node, "pid": one.pid} for seen, one in view.observation.workers if one.stand_in
        ],
        "custom_script": bool(view.config and view.config.job.command),
        "signals": list(view.signals),
        "counted_loss": view.counted_loss,
        "capabilities": list(words_of([capabilities(view.observation, view.config)] if view.config else [])),
        "resume": view.resume,
        "without_resume": view.config.checkpoint.without_resume
        if view.config and view.resume == "none"
        else None,
    }


def explain_output(
    view: RunView, story: list[str], actions: Sequence[Action], comparison: Comparison | None = None
) -> ExplainOutput:
    """One run with its timeline and the actions that a supervisor would take."""
    return {
        "version": 1,
        **summary(view),
        "story": story,
        "incidents": incidents(view),
        "verdict": {"kind": view.verdict.kind, "reason": view.verdict.reason, "cause": view.verdict.cause},
        "next": described(actions, "en"),
        "comparison": comparison,
    }


def alerts(view: RunView) -> Alerts:
    """Delivery counts, and whatever keeps alerts from being sent."""
    history, ack = view.history, view.history.acknowledged
    sent, pending, failed = view.alert_counts or (None, None, None)
    delay = held_back(history, view.config.alerts.receivers, view.at) if view.config else None
    muted = history.silenced_until > view.at
    return {
        "sent": sent,
        "pending": pending,
        "failed": failed,
        "off": view.alerts_off,
        "acknowledged": {"by": ack.by, "at": history.acknowledged_at, "keys": list(ack.keys)}
        if ack
        else None,
        "silenced": {"by": history.silenced_by, "until": history.silenced_until} if muted else None,
        "held_back": {"reason": delay.reason, "until": delay.until} if delay else None,
        "problem": view.alert_problem,
    }


def _copy(kind: Kind, report: Report, now: float) -> Replica:
    """`behind_s`: for how long something newer has been waiting, 0.0 when nothing is."""
    return {
        "kind": kind.value,
        "where": report.where,
        "step": report.newest[0] if report.newest and (report.newest[0] or not report.stamp) else None,
        "behind_s": round(max(0.0, now - report.behind_since), 1) if report.behind_since else 0.0,
        "trouble": report.trouble.value if report.trouble else None,
        "reason": report.text or None,
        "sending": {"checkpoint": report.sending, "bytes": report.sent, "of": report.total}
        if report.sending
        else None,
    }


def _attempt(attempt: AttemptHistory, view: RunView) -> Attempt:
    observation = view.observation
    current = attempt.number == observation.attempt
    nodes = next((item.members for item in reversed(attempt.generations) if item.members), ())
    if current and observation.members:
        nodes = observation.members
    known = frozenset(nodes)
    beating = [seen.node for seen in observation.nodes if seen.beat] if current else []
    generations = attempt.generations
    if (
        current and observation.generation and not generations
    ):  # begun, and no supervisor has written it down yet
        generations = (GenerationHistory(number=observation.generation),)
    return {
        "number": attempt.number,
        "job_id": attempt.job_id or None,
        "nodes": list(nodes),
        "spares": [node for node in beating if node not in known] if known else [],
        "generations": [_generation(attempt, generation, view) for generation in generations],
    }


def _generation(attempt: AttemptHistory, generation: GenerationHistory, view: RunView) -> Generation:
    """A failed generation shows its failure, the current one the current verdict, a stopped one why it ended."""
    ended = attempt.ended.reason if attempt.ended and generation is attempt.newest else ""
    failure, observation, verdict = generation.failure, view.observation, view.verdict
    suspects, phase = generation.accused
    result: Generation = {
        "number": generation.number,
        "verdict": failure.verdict if failure else None,
        "reason": failure.reason if failure else ended or generation.reason or None,
        "suspects": list(suspects),
        "phase": phase or None,
        "first_step": generation.resume_step,
        "restored_from": generation.restored_from or None,
        "tier": generation.tier or None,
        "fallback": generation.fallback or None,
        "last_step": failed_step(view.history, failure),
    }
    if generation.warm:
        result["warm"] = True
    if generation.cold:
        result["cold"] = generation.cold
    here = (attempt.number, generation.number)
    if failure is None and here == view.history.at == (observation.attempt, observation.generation):
        step = reached_step(observation)
        counted = step > 0 or any(knows_step(worker) for _, worker in observation.workers)
        result |= {
            "verdict": verdict.kind.value,
            "reason": verdict.reason,
            "suspects": list(verdict.suspects),
            "phase": verdict.limits.get("phase") or None,
            "last_step": step if counted else None,
        }
    return result


def held_back(history: History, receivers: Sequence[Receiver], now: float) -> Wait | None:
    """Until when and why an alert of this run is delayed; None for no more than a short delay.

    From this run's journal alone: what other runs have sent to the same receiver is not in it.
    """
    # Which variables the supervisor has is not known here; a receiver that is off has nothing waiting.
    named = {receiver.name for receiver in receivers}
    receivers = (*receivers, *(receiver for receiver in DEFAULTS if receiver.name not in named))
    for receiver in receivers:
        names = names_of(receivers, receiver)
        mine = waiting(history.run, history, names)
        sent = sorted(at for name, at in history.sent_at if name in names)
        delivered = [at for name, at in history.delivered_at if name in names]
        effective = in_effect([receiver], {})[0]
        planned = next_delivery([mine], sent, effective, now, delivered_at=delivered) if mine else None
        if isinstance(planned, Wait) and planned.reason:
            return planned
    return None
