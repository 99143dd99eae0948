"""The history on a run's page: timeline, incidents, changed settings and recent events.

From the journal alone, and only when it has grown. Everything is named, so that one more of a kind is a small change.
"""

import math
from collections.abc import Sequence
from typing import Any

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.happened import fault_time
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History
from ciuic.messages import localize
from ciuic.messages.language import LANGUAGES
from ciuic.states import Phase, RunState, VerdictKind
from ciuic.supervisor.core.detect.causes import telling
from ciuic.supervisor.core.messages.truncate import cut, one_line
from ciuic.supervisor.core.model.goodput import failed_starts
from ciuic.supervisor.dashboard.labels import Pair
from ciuic.supervisor.report.facts import attempt_facts, of_kind, stalls, suspensions
from ciuic.supervisor.report.timeline import stretches, visible
from ciuic.supervisor.view.incidents import incidents
from ciuic.supervisor.view.run_view import RunView
from ciuic.supervisor.view.timeline import story
from ciuic.system.masking import mask, strip_escapes

_STRETCHES, _INCIDENTS, _CHANGES, _SENTENCES, _SAVED = 400, 60, 40, 40, 200
_TOLD = 1600  # events of which those sentences are made: checkpoints are many, and one sentence together
_LINES, _LINE_BYTES, _SENTENCE_BYTES = 8, 300, 4000


def past(view: RunView, events: Sequence[ev.Event]) -> dict[str, Any]:
    """`events`: the newest of the journal."""
    history = view.history
    return {
        "life": _life(history, events, reported=view.reports_progress),
        "notices": _notices(history),
        "checkpoints": {
            str(body.step) if body.step_known else f"at {at}": [at, body.attempt, body.generation]
            for at, body in [*of_kind(events, ev.CheckpointSeen)][-_SAVED:]
        },
        "changed": _changed(events),
        "story": _story(events),
    }


def clean(line: str) -> str:
    """A sentence as plain text, and not endless."""
    return one_line(line, _SENTENCE_BYTES)


def verbatim(line: str) -> str:
    """`clean` for a program's output, whose spaces align a traceback's markers with its code."""
    plain = "".join(char if char.isprintable() else " " for char in strip_escapes(line).expandtabs())
    return cut(mask(plain.rstrip()), _LINE_BYTES, " …")


def _life(history: History, events: Sequence[ev.Event], *, reported: bool) -> dict[str, Any]:
    jobs, work = {}, []
    for attempt in history.attempts[-_STRETCHES:]:
        facts, given_up = (
            attempt_facts(attempt),
            history.state is RunState.FAILED and attempt is history.newest,
        )
        end = history.state_at if history.state.final else math.inf
        jobs[str(attempt.number)] = [attempt.intended_at, _open(attempt.ended_at or end), attempt.job_id]
        went = {item.went_at for item in attempt.generations}  # a restart's second part is keyed as a start
        work += [
            (
                f"{name} {'start' if phase == 'restart' and start in went else phase}",
                [phase, start, _open(stop)],
            )
            for phase, start, stop, name in stretches(facts, end, reported=reported, given_up=given_up)
            if stop > start
        ]
    work += [
        (f"{it['attempt']} {it['started_at']}", ["stalled", it["started_at"], it["ended_at"]])
        for it in stalls(history)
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


def incident_rows(view: RunView) -> dict[str, Any]:
    """The run's incidents, with their suspects and evidence."""
    found = {}
    for record in incidents(view, _INCIDENTS):
        item = view.history.generation(*record["failed"])
        assert item is not None
        assert item.failure is not None
        (suspects, phase), evidence = item.accused, item.evidence
        found["{}.{}".format(*record["failed"])] = {
            **record,
            "reason": both(record["reason"]),
            "recovery": record["recovery"] and both(record["recovery"]),
            "suspects": list(suspects[:_LINES]),
            "nodes": list(item.failure.nodes[:_LINES]),
            "phase": phase if phase not in {"", Phase.UNKNOWN.word} else None,
            "digest": evidence and [evidence.digest.get(lang, "") for lang in LANGUAGES],
            "evidence": evidence and evidence.path,
            "lines": [verbatim(line) for line in telling(item.failure.lines)[-_LINES:]],
        }
    return found


def both(message: str) -> Pair:
    return ["\n".join(map(clean, localize(message, lang).splitlines())) for lang in LANGUAGES]


def _notices(history: History) -> dict[str, Any]:
    lasting = (*history.notices.values(), history.open_stall)
    return {
        notice.key: {
            "at": notice.at,
            "cause": notice.seen.cause if notice.seen.verdict != VerdictKind.STALLED else None,
            "over_at": notice.over_at,
            "lasts": notice in lasting and notice.over is None and not history.state.final,
            "verdict": notice.seen.verdict,
            "step": notice.seen.step if notice.seen.step >= 0 else None,
            "reason": [clean(localize(notice.seen.reason, lang)) for lang in LANGUAGES],
            "over": both(notice.over.reason) if notice.over else None,
        }
        for notice in (*history.notices.values(), *history.stalls)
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
    return {str(number): [*item, localize(item[2], "zh")] for number, item in [*enumerate(found)][-_CHANGES:]}


def _story(events: Sequence[ev.Event]) -> dict[str, str]:
    """English sentence → the Chinese one; both begin with their time."""
    newest = events[-_TOLD:]
    told = [*zip(story(newest, "en"), story(newest, "zh"), strict=True)][-_SENTENCES:]
    return {clean(english): clean(zh) for english, zh in told}


def _name(attempt: AttemptHistory, generation: GenerationHistory) -> str:
    return f"{attempt.number}.{generation.number}"
