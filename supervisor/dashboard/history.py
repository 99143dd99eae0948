"""The history on a run's page: timeline, incidents, changed settings and recent events.

From the journal alone, and only when it has grown. Everything is named, so that one more of a kind is a small change.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from contract.journaling import _events as ev
from contract.journaling._happened import fault_time
from contract.journaling.history import AttemptHistory, GenerationHistory, History
from contract.language import LANGUAGES
from contract.masking import mask, strip_escapes
from contract.messages import localize
from contract.states import Phase
from supervisor.core.messages.failures import sentence
from supervisor.core.messages.snapshots import resumed
from supervisor.core.messages.translation import chinese, failures_of
from supervisor.core.messages.truncate import cut, one_line
from supervisor.core.model._goodput import LostTime, failed_starts, seconds_lost
from supervisor.core.model.status import failed_step
from supervisor.dashboard.labels import Pair
from supervisor.report.facts import attempt_facts, of_kind, suspensions
from supervisor.report.timeline import stretches, visible
from supervisor.view.timeline import story

_STRETCHES, _INCIDENTS, _CHANGES, _SENTENCES, _SAVED = 400, 60, 40, 40, 200
_TOLD = 1600  # events of which those sentences are made: checkpoints are many, and one sentence together
_LINES, _LINE_BYTES = 8, 300


def past(
    history: History, events: Sequence[ev.Event], lost: LostTime, *, reported: bool = True
) -> dict[str, Any]:
    """`events`: the newest of the journal. `reported`: whether the training script reports its progress."""
    return {
        "life": _life(history, events, reported=reported),
        "incidents": _incidents(history, lost),
        "notices": _notices(history),
        "checkpoints": {
            str(body.step) if body.step_known else f"at {at}": [at, body.attempt, body.generation]
            for at, body in [*of_kind(events, ev.CheckpointSeen)][-_SAVED:]
        },
        "changed": _changed(events),
        "story": _story(events),
        "time": {
            "effective": None if lost.ratio is None else round(lost.ratio, 4),
            "lost_s": None if lost.lost_s is None else round(lost.lost_s, 1),
            "faults": len(failed_starts(history)),
            "jobs": len(history.attempts),
            "starts": sum(len(attempt.generations) for attempt in history.attempts),
        },
    }


def clean(line: str) -> str:
    """A sentence or a line of a log as plain text, and not endless."""
    return one_line(line, _LINE_BYTES)


def _verbatim(line: str) -> str:
    """`clean` for a program's output, whose spaces align a traceback's markers with its code."""
    plain = "".join(char if char.isprintable() else " " for char in strip_escapes(line).expandtabs())
    return cut(mask(plain.rstrip()), _LINE_BYTES, " …")


def pair(reason: str, failures: Mapping[str, str]) -> Pair:
    """A reason in both languages."""
    return [reason, chinese(reason, failures)]


def _life(history: History, events: Sequence[ev.Event], *, reported: bool) -> dict[str, Any]:
    jobs, work = {}, []
    for attempt in history.attempts[-_STRETCHES:]:
        facts = attempt_facts(attempt)
        end = history.state_at if history.state.final else math.inf
        jobs[str(attempt.number)] = [attempt.intended_at, _open(attempt.ended_at or end), attempt.job_id]
        went = {item.went_at for item in attempt.generations}  # a restart's second part is keyed as a start
        work += [
            (
                f"{name} {'start' if phase == 'restart' and start in went else phase}",
                [phase, start, _open(stop)],
            )
            for phase, start, stop, name in stretches(facts, end, reported=reported)
            if stop > start
        ]
    length = events[-1].time - history.created_at if events else 0.0
    return {
        "begin": history.created_at or None,
        "end": history.state_at if history.state.final else None,
        "jobs": jobs,
        "work": dict(work[-_STRETCHES:]),
        "suspended": [list(span) for span in visible(suspensions(history, events), length)],
        "verdicts": {
            _name(attempt, item): [fault_time(item), item.failure.cause]
            for attempt, item in failed_starts(history)[-_STRETCHES:]
            if item.failure
        },
        "saved": [round(at, 1) for at, _ in [*of_kind(events, ev.CheckpointSeen)][-_STRETCHES:]],
    }


def _open(at: float) -> float | None:
    """None for what still goes on."""
    return None if math.isinf(at) else at


def _incidents(history: History, lost: LostTime) -> dict[str, Any]:
    costs = {(cost.fault.failed_attempt, cost.fault.failed_generation): cost for cost in lost.faults}
    found = {}
    for attempt, item in failed_starts(history)[-_INCIDENTS:]:
        failure = item.failure
        if failure is None:
            continue
        cost = costs.get((attempt.number, item.number))
        suspects, phase = item.accused
        found[_name(attempt, item)] = {
            "at": fault_time(item),
            "verdict": failure.verdict,
            "cause": failure.cause,
            "step": failed_step(history, failure),
            "reason": [clean(failure.reason), clean(sentence(failure, "zh"))],
            "suspects": list(suspects[:_LINES]),
            "nodes": list(failure.nodes[:_LINES]),
            "phase": phase if phase not in {"", Phase.UNKNOWN.word} else None,
            "detect_s": round(failure.detected_s, 2),
            "restart_s": round(cost.restart_s, 2) if cost else None,
            "repeated": cost.repeated_steps if cost else None,
            "lost_s": round(seconds_lost(cost), 1) if cost else None,
            "lost_known": cost is not None and cost.repeated_s is not None,
            "resumed": _resumed(history, cost.fault) if cost else None,
            "digest": [item.evidence.digest.get(lang, "") for lang in ("en", "zh")]
            if item.evidence
            else None,
            "evidence": item.evidence.path if item.evidence else None,
            "lines": [_verbatim(line) for line in failure.lines[-_LINES:]],
        }
    return found


def _resumed(history: History, fault: ev.Recovered) -> Pair | None:
    """Where the generation that recovered got its state from."""
    item = history.generation(fault.attempt, fault.generation)
    said = resumed(item.resume_step, item.tier, item.fallback, item.restored_from) if item else ""
    return [clean(localize(said, lang)) for lang in LANGUAGES] if said else None


def _notices(history: History) -> dict[str, Any]:
    failures = failures_of(history)
    return {
        cause: {
            "at": notice.at,
            "over_at": notice.over_at,
            "verdict": notice.seen.verdict,
            "step": notice.seen.step if notice.seen.step >= 0 else None,
            "reason": [clean(notice.seen.reason), clean(sentence(notice.seen, "zh"))],
            "over": pair(notice.over.reason, failures) if notice.over else None,
        }
        for cause, notice in history.notices.items()
    }


def _changed(events: Sequence[ev.Event]) -> dict[str, Any]:
    """Changes between and during attempts, as [attempt, time, what, by whom, what in Chinese]."""
    found: list[list[Any]] = []
    waiting: list[list[Any]] = []  # for the next attempt
    attempt, excluded = 0, frozenset[str]()
    for event in events:
        match event.body:
            case ev.SettingsChanged() as body:
                waiting += [[event.time, what, body.by] for what in body.changes]
            case ev.BoundsSet() as body if body.reason:
                waiting.append([event.time, body.reason, ""])
            case ev.AttemptIntended() as body:
                attempt = body.attempt
                words = [*(f"+{node}" for node in sorted(set(body.exclude) - excluded))]
                words += [f"-{node}" for node in sorted(excluded - set(body.exclude))]
                if words:
                    waiting.append([event.time, f"job.exclude: {' '.join(words)}", ""])
                excluded = frozenset(body.exclude)
                found += [[attempt, *item] for item in waiting]
                waiting = []
            case ev.HotSet() as body:
                found += [
                    [attempt, event.time, f"{key}: {value}", body.by] for key, value in body.values.items()
                ]
            case _:
                pass
    found += [[attempt + 1, *item] for item in waiting]
    return {str(number): [*item, chinese(item[2], {})] for number, item in [*enumerate(found)][-_CHANGES:]}


def _story(events: Sequence[ev.Event]) -> dict[str, str]:
    """English sentence → the Chinese one; both begin with their time."""
    newest = events[-_TOLD:]
    told = [*zip(story(newest, "en"), story(newest, "zh"), strict=True)][-_SENTENCES:]
    return {clean(english): clean(zh) for english, zh in told}


def _name(attempt: AttemptHistory, generation: GenerationHistory) -> str:
    return f"{attempt.number}.{generation.number}"
