"""Formats a `RunView` as a row of the run list and as the header of the run's page, in both languages."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ciuic.formats.journal.history import Failure
from ciuic.messages import Message, localize, text
from ciuic.messages.language import LANGUAGES
from ciuic.states import RunState
from ciuic.supervisor.core.detect.causes import telling
from ciuic.supervisor.core.detect.stall import stall_evidence
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.actions import SetState, Tell, Wait
from ciuic.supervisor.core.model.progress_sources import has_signal
from ciuic.supervisor.dashboard.history import both, clean, verbatim
from ciuic.supervisor.dashboard.labels import Pair, said
from ciuic.supervisor.view.labels import UNSAVED, beside_reason, signals_line
from ciuic.supervisor.view.run_view import RunView
from ciuic.supervisor.view.speed import shown_ranks, speed_lines
from ciuic.supervisor.view.status import speed_output
from ciuic.supervisor.view.summary import next_line, no_action, recommendation

_LINES, _OUTPUT_LINES = 3, 8
_OPTIONS = r"(?: --skip-batch| --set (?:'[^']*'|[^\s;]+))*"
# What a reader should do. A state alone does not say it: a run that trains may be slow.
_GROUP_OF: Mapping[RunState, str] = {
    RunState.FAILED: "needs",
    RunState.RECOVERING: "acting",
    RunState.UNKNOWN: "watch",
    RunState.RUNNING: "ok",
    RunState.STARTING: "waiting",
    RunState.PENDING: "waiting",
    RunState.PAUSED: "waiting",
    RunState.COMPLETED: "done",
    RunState.CANCELLED: "done",
}


def _group(view: RunView) -> str:
    if view.state.final or view.state is RunState.RECOVERING:
        return _GROUP_OF[view.state]
    if view.verdict.failed or view.disk_problem:
        return "bad"
    return "watch" if view.trouble or view.needs_attention else _GROUP_OF[view.state]


def list_row(view: RunView) -> dict[str, Any]:
    """Times are rounded, so that a row does not change with every poll."""
    since, progress = view.since, view.progress_at
    unsaved = view.save_problem and not view.verdict.failed
    verdict = view.verdict.kind.value if view.config and not view.state.final else None
    return {
        "state": view.state.value,
        "group": _group(view),
        "since": None if since is None else float(math.floor(since)),
        "verdict": UNSAVED if unsaved else verdict,
        "reason": both(view.reason),
        "conditions": [
            [item["severity"], both(item["reason"]), both(item["advice"])]
            for item in beside_reason({"reason": view.reason, "conditions": map(vars, view.conditions)})
        ],
        "step": view.step,
        "target": view.target_step,
        "left_s": rounded(view.left_s, 3),
        "speed": None if view.state.final else rounded(view.tokens_per_s, 3),
        "moved_at": float(round(progress[0])) if progress else None,
        "saved": view.checkpoint_step,
        "faults": view.failures,
        "nodes": len(view.observation.members) or None,
        "ranks": view.rank_count or None,
        "seen_at": round(view.at, 1) if view.config else None,
    }


def header(view: RunView, digest: Sequence[str] | None = None) -> dict[str, Any]:
    """`digest` summarizes the debug dump of the latest failure, in English and Chinese."""
    history, curve = view.history, view.observation.curve
    pace = curve.pace if curve else None
    wait = min((action.until for action in view.actions if isinstance(action, Wait)), default=math.inf)
    notes = zip(*(_notes(view, lang) for lang in LANGUAGES), strict=True)
    advice = recommendation(view, "ciuic")
    resume = view.state.final and re.search(rf"ciuic resume {re.escape(view.run)}{_OPTIONS}", advice)
    return list_row(view) | {
        "run": view.run,
        "evidence": _evidence(view, digest),
        "output": _output(view),
        "next": _next(view, advice),
        "command": resume[0] if resume else f"ciuic explain {view.run}",
        "next_at": None if math.isinf(wait) or view.state.final else round(wait, 1),
        "notes": [[clean(note) for note in pair] for pair in notes],
        "effective": view.ettr,
        "pace": [rounded(pace.usual_s, 3), rounded(pace.recent_s, 3)] if pace else None,
        "loss": rounded(curve.numbers.loss) if curve and curve.numbers else None,
        "loss_nan": bool(curve and curve.numbers and curve.numbers.not_finite),
        "job": [history.newest.number, history.newest.job_id] if history.newest else None,
        "start": history.at[1] or None,
        "alerts": list(view.alert_counts) if view.alert_counts else None,
        "alerts_off": view.alerts_off,
        "target_tokens": history.target_tokens or None,
        "node_names": list(view.observation.members[:8]),
    }


def speed_panel(view: RunView) -> dict[str, Any] | None:
    """Seconds are rounded to the third digit of the step. Rows are keyed by place, so a patch has only what changed."""
    speed = speed_output(view, ranks=True)
    if not (step_s := speed["step_s"]):
        return None
    digits, rows = 2 - math.floor(math.log10(step_s)), {}
    for place, item in enumerate(shown_ranks(speed)):
        rows[str(place)] = item | {"phases": {key: round(it, digits) for key, it in item["phases"].items()}}
    lines = [both(line) for line in speed_lines(speed)]
    return {"step_s": round(step_s, digits), "lines": lines, "rows": rows}


def _latest_failure(view: RunView) -> Failure | None:
    """Of a run that has not recovered."""
    history = view.history
    latest = history.failures[-1] if history.failures else history.open_failure
    return latest if history.open_failure or view.state is RunState.FAILED else None


def _output(view: RunView) -> list[str]:
    """The program's last lines before that failure."""
    latest = _latest_failure(view)
    return [verbatim(line) for line in telling(latest.verdict.lines)[-_OUTPUT_LINES:]] if latest else []


def _evidence(view: RunView, digest: Sequence[str] | None) -> list[Pair]:
    """The latest failure of a run that has not recovered, with its debug dump."""
    history, observation = view.history, view.observation
    found: list[Pair] = []
    if latest := _latest_failure(view):
        if view.verdict.trains and not view.state.final:  # otherwise the header states the failure
            found.append(both(latest.verdict.reason))
        rows = zip(*(item.splitlines() for item in digest or ()), strict=False)
        found += [[clean(english), clean(zh)] for english, zh in rows]
    elif view.stall and (stacks := stall_evidence(history)):
        rows = zip(*(stacks.digest.get(lang, "").splitlines() for lang in ("en", "zh")), strict=False)
        found += [[clean(english), clean(zh)] for english, zh in rows]
    elif view.verdict.trains and not view.state.final:
        ranks = (worker for _, worker in observation.workers if not worker.stand_in)
        live = [worker.idle_s for worker in ranks if worker.exit_code is None and has_signal(worker)]
        if live:
            found.append(said("page-live", count=len(live), idle=max(1, math.ceil(max(live)))))
    if view.config and view.config.job.command and view.signals and not view.state.final:
        found.append(both(signals_line(view.signals, saves=observation.checkpoint is not None)))
    if not view.state.final:  # log lines that differ only in numbers are shown once
        lines = {re.sub(r"\d+", "0", line.text): line.text for line in observation.logs if not line.remark}
        found += [[one_line(line)] * 2 for line in list(lines.values())[-_LINES:]]
    return found


def _next(view: RunView, advice: str) -> Pair:
    actions = [action for action in view.actions if not isinstance(action, Tell | SetState)]
    if actions and not view.state.final:
        return [clean(next_line(view, actions, lang)) for lang in LANGUAGES]
    unresolved = view.state is RunState.UNKNOWN or (view.trouble is not None and not view.verdict.told)
    advice = advice or (Message("dashboard.see-explain") if unresolved else no_action(view))
    return [localize(advice, lang) for lang in LANGUAGES]


def _notes(view: RunView, lang: str) -> Iterator[str]:
    """About the page and the alerts, not the run."""
    history = view.history
    if view.read_error and view.state.final:  # otherwise it is the reason
        yield text("dashboard.page-unreadable", lang, error=view.read_error)
    if history.alerts_failed and not history.alerts_sent and not view.alerts_off:
        yield text("dashboard.page-untold", lang, count=history.alerts_failed, run=view.run)
    if history.acknowledged:
        yield text("dashboard.page-acknowledged", lang, by=history.acknowledged.by)


def rounded(value: float | None, digits: int = 6) -> float | None:
    return float(f"{value:.{digits}g}") if value is not None and math.isfinite(value) else None
