"""The run's timeline in four lanes: jobs, workers, failures and checkpoints."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from ciuic.messages import localize, text
from ciuic.states import RunState
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.report.charts import HEIGHT, WIDTH, Scale, block, lanes, ticks
from ciuic.supervisor.report.html import Markup, el, join

Facts = Mapping[str, Any]
PHASES = ("queue", "start", "train", "stalled", "restart")
_LANE = HEIGHT / 4
_LABELS = 6
_LEAST_SHARE = 1 / 500


def timeline(facts: Facts, language: str) -> Markup:
    """The lanes, over time. Nothing before the first attempt."""
    attempts = facts["attempts"]
    if not attempts:
        return Markup("")
    begin, end = _span(facts)
    across = Scale(low=begin, high=max(end, begin + 1e-3), size=WIDTH)
    jobs = [
        block(
            across.at(attempt["intended_at"]),
            across.at(attempt["ended_at"] or end),
            _LANE,
            "job",
            f"{text('report.attempt', language)} {attempt['number']}, {text('report.job', language)} {attempt['job_id']}: {attempt['reason']}",
        )
        for attempt in attempts
    ]
    work = [*_work(facts, begin, end)]
    bars = [
        block(
            across.at(start), across.at(stop), _LANE, phase, prefix + text(f"report.phase-{phase}", language)
        )
        for phase, start, stop, prefix in work
    ]
    verdicts = [
        block(
            across.at(at) - 0.3,
            across.at(at) + 0.6,
            _LANE,
            "verdict",
            _told(item, language),
        )
        for attempt in attempts
        for item in attempt["generations"]
        if (at := item.get("fault_at", item["failed_at"])) is not None
    ]
    saved = ticks([across.at(item["at"]) for item in facts["checkpoints"]], _LANE, "saved")
    rows = (
        (text("report.lane-jobs", language), join(*jobs)),
        (text("report.lane-workers", language), join(*bars)),
        (text("report.lane-verdicts", language), join(*verdicts)),
        (text("report.lane-checkpoints", language), saved),
    )
    phases = dict.fromkeys([*PHASES, *(phase for phase, *_ in work)])
    keys = join(
        *(el("span", text(f"report.phase-{phase}", language), class_=f"key {phase}") for phase in phases)
    )
    return el("div", lanes(rows, _labels(across), keys), class_="life")


def _span(facts: Facts) -> tuple[float, float]:
    final = RunState(facts["state"]).final
    ends = [attempt["ended_at"] for attempt in facts["attempts"] if attempt["ended_at"]]
    last = max([facts["state_at"] or 0.0, *ends]) if final else facts["made_at"]
    return facts["created_at"] or facts["attempts"][0]["intended_at"], last


def _work(facts: Facts, begin: float, end: float) -> Iterator[tuple[str, float, float, str]]:
    """(phase, from, to, prefix of the tooltip) in drawing order: stalls and suspensions cover the other phases."""
    for attempt in facts["attempts"]:
        reported, given_up = (
            facts.get("reports_progress", True),
            facts["state"] == "failed" and attempt is facts["attempts"][-1],
        )
        for phase, start, stop, name in stretches(attempt, end, reported=reported, given_up=given_up):
            if stop > start:
                yield phase, start, stop, f"{name}: "
    for phase, key in (("stalled", "stalls"), ("suspended", "suspensions")):
        for start, resumed in visible(facts.get(key, ()), end - begin):
            yield phase, start, resumed or end, ""


def stretches(
    attempt: Facts, end: float, *, reported: bool = True, given_up: bool = False
) -> Iterator[tuple[str, float, float, str]]:
    """(phase, from, to, generation) of one attempt's generations; what goes on lasts to `end`.

    Without `reported` progress, start-up cannot be told from training. A restart lasts until its first new step.
    `given_up`: none has followed the attempt's last failure.
    """
    over = attempt["ended_at"] or end
    generations: Sequence[Facts] = attempt["generations"]
    first = generations[0]["went_at"] if generations else None
    if attempt["submitted_at"] is not None:
        yield "queue", attempt["submitted_at"], first or over, str(attempt["number"])
    for number, item in enumerate(generations):
        name = f"{attempt['number']}.{item['number']}"
        following = generations[number + 1] if number + 1 < len(generations) else None
        until = (following["intended_at"] or following["went_at"]) if following else None
        stop = item["failed_at"] or until or over
        went, resumed = item["went_at"], item["resumed_at" if reported else "went_at"]
        phase = "restart" if item.get("after_fault") else "start"
        resumed = item["recovered_at"] if phase == "restart" else resumed
        noticed = max(resumed or went or stop, stop - (item["detected_s"] or 0.0))
        if went is not None:
            yield phase, went, resumed or stop, name
        if resumed is not None:
            yield "train", resumed, noticed, name
        if item["failed_at"] is not None:
            yield "stalled", noticed, stop, name
            if following or not given_up:
                yield "restart", stop, (following["went_at"] if following else None) or over, name


def visible(suspensions: Sequence[Facts], length: float) -> list[tuple[float, float | None]]:
    """(from, to) of the suspensions to draw on a timeline of `length` seconds.

    Gang scheduling causes one a minute. Widened to be seen, they would hide all training.
    """
    spans = [(item["started_at"], item["ended_at"]) for item in suspensions]
    return [(start, stop) for start, stop in spans if stop is None or stop - start >= length * _LEAST_SHARE]


def _told(item: Facts, language: str) -> str:
    verdict, cause = (localize(label(kind, item[kind]), language) for kind in ("verdict", "cause"))
    what = verdict if cause == verdict else f"{verdict} ({cause})"
    return f"{what}: {item['failure']}"


def _labels(across: Scale) -> list[tuple[float, str]]:
    """Moments at even distances, with the date when the run is long."""
    length = across.high - across.low
    shape = "%m-%d %H:%M" if length > 86_400 else "%H:%M" if length > 3600 else "%H:%M:%S"
    places = [across.low + length * part / _LABELS for part in range(1, _LABELS)]
    return [(across.at(at), datetime.fromtimestamp(at, UTC).strftime(shape)) for at in places]
