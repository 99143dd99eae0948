"""Renders the report as one HTML page without scripts or external resources; its data is embedded as JSON."""

import json
import statistics
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from importlib.resources import files
from pathlib import PurePath
from typing import Any

from ciuic.config.schedule import INNER
from ciuic.messages import Message, localize, text
from ciuic.states import RunState
from ciuic.supervisor.core.detect.causes import telling
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import duration
from ciuic.supervisor.core.model.condition import URGENT
from ciuic.supervisor.report.charts import Line, Scale, line_chart, number
from ciuic.supervisor.report.html import Markup, el, join
from ciuic.supervisor.report.timeline import timeline
from ciuic.supervisor.view.labels import alert_summary, beside_reason, headline, needs_attention
from ciuic.supervisor.view.speed import shown_ranks, speed_lines

Facts = Mapping[str, Any]
_MOST_ROWS = 1000
_MOST_OPEN = 50
_LOOKS = {"completed": "ok", "running": "ok", "failed": "bad", "recovering": "acting"}
# No script, no connection, whatever text has found its way in.
_POLICY = "default-src 'none'; style-src 'unsafe-inline'"


def page(facts: Facts, language: str) -> str:
    """A whole HTML document."""
    title = f"{text('report.report', language)}: {facts['run']}"
    head = (
        Markup('<meta charset="utf-8">'),
        Markup(f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">'),
        Markup('<meta name="viewport" content="width=device-width,initial-scale=1">'),
        el("title", title),
        el(
            "style",
            Markup(files("ciuic.supervisor.report").joinpath("style.css").read_text(encoding="utf-8")),
        ),
    )
    body = (
        _header(facts, language),
        _tiles(facts, language),
        el("p", text("report.definition", language), class_="dim"),
        el("h2", text("report.life", language)),
        timeline(facts, language),
        _faults(facts, language),
        _speed(facts["speed"], language) if facts["speed"]["step_s"] else None,
        el("h2", text("dashboard.values", language)),
        _charts(facts, language),
        _lost(facts, language),
        without_row(facts, language),
        _starts(facts, language),
        _notices(facts, language),
        _batch_changes(facts, language),
        _profiles(facts, language),
        _checkpoints(facts, language),
        el("p", alert_summary(facts["alerts"], language)),
        Markup(f'<script type="application/json" id="facts">{_data(facts)}</script>'),
    )
    document = el("html", el("head", *head), el("body", *body), lang="zh-CN" if language == "zh" else "en")
    return f"<!doctype html>\n{document}\n"


def _data(facts: Facts) -> str:
    """JSON that no HTML parser can take for an end of the element."""
    return json.dumps(facts, ensure_ascii=False).replace("<", "\\u003c").replace(">", "\\u003e")


def _header(facts: Facts, language: str) -> Markup:
    look = "state bad" if facts.get("trouble") else f"state {_LOOKS.get(facts['state'], '')}"
    look = (
        "state watch"
        if look == "state ok" and facts["state"] == "running" and needs_attention(facts)
        else look
    )
    state = el("span", headline(facts, language)[0], class_=look)
    made = text("report.made", language, at=moment(facts["made_at"]), version=facts["made_by"])
    labels = ", ".join(f"{key}={value}" for key, value in facts["labels"].items())
    return el(
        "header",
        el("h1", facts["run"]),
        el("p", state, " ", facts["reason"]),
        el("p", f"{moment(facts['created_at'])} – {moment(_end(facts))}; {made}", class_="dim"),
        el("p", labels, class_="dim") if labels else None,
        *map(_condition, beside_reason(facts)),
        el("p", _prose(text("view.next", language, text=facts["advice"])), class_="next")
        if facts["advice"]
        else None,
    )


def _condition(item: Facts) -> Markup:
    advice = el("small", _prose(item["advice"])) if item["advice"] else None
    return el(
        "p", item["reason"], advice, class_=f"condition {'note' if item['severity'] in URGENT else 'dim'}"
    )


def _prose(sentence: str) -> Markup:
    """Its commands stand in backticks."""
    return join(*(el("code", part) if at % 2 else part for at, part in enumerate(sentence.split("`"))))


def _tiles(facts: Facts, language: str) -> Markup:
    time, faults = facts["effective_time"], facts["faults"]
    starts = [item for attempt in facts["attempts"] for item in attempt["generations"]]
    unknown, checkpoint = text("view.unknown", language), facts.get("newest_checkpoint")
    complete = facts["failures"] is not None
    steps = unknown if facts["step"] is None else f"{facts['step']:,}"
    if facts["target_step"]:
        steps += f" / {facts['target_step']:,}"
    found = (
        (steps, "steps"),
        (_checkpoint(checkpoint), "checkpoint"),
        (unknown if time["ratio"] is None else f"{time['ratio']:.2%}", "effective"),
        (seconds(time["elapsed_s"], language), "elapsed"),
        (seconds(time["lost_s"], language), "lost"),
        (seconds(time["queue_s"], language), "queue"),
        *([(seconds(time["suspended_s"], language), "suspended")] if time.get("suspended_s") else []),
        (facts["failures"] if complete else unknown, "faults"),
        (len(facts["attempts"]) if complete else unknown, "jobs"),
        (len(starts) if complete else unknown, "starts"),
        (_median(faults, "detection_s", language), "median-detection"),
        (_median(faults, "restart_s", language), "median-restart"),
        (seconds(_longest(facts), language), "longest"),
    )
    return el(
        "div",
        *(el("div", el("b", value), el("span", text(f"report.{key}", language))) for value, key in found),
        class_="tiles",
    )


def _checkpoint(newest: Facts | None) -> str:
    if not newest:
        return "-"
    return f"{newest['step']:,}" if newest.get("step_known", True) else PurePath(newest["path"]).name


def _median(faults: Sequence[Facts], key: str, language: str) -> str:
    return seconds(statistics.median(item[key] for item in faults) if faults else None, language)


def _longest(facts: Facts) -> float | None:
    """The longest training of one generation: to its failure, to the end of its job, or to now."""
    spans = [
        max(0.0, end - (item["detected_s"] or 0.0) - item["resumed_at"])
        for attempt in facts["attempts"]
        for item in attempt["generations"]
        if item["resumed_at"] is not None
        and (
            end := item["failed_at"]
            or (item is attempt["generations"][-1] and (attempt["ended_at"] or _end(facts)))
        )
    ]
    return max(spans, default=None)


def _end(facts: Facts) -> float | None:
    """When the run was over, or when we looked."""
    at: float | None = facts["state_at"] if RunState(facts["state"]).final else facts["made_at"]
    return at


def _speed(speed: Facts, language: str) -> Markup:
    unit, node = text("speed.table", language), text("dashboard.node", language)
    titles = {phase: text(f"speed.phase_{phase}", language) for phase in speed["ranks"][0]["phases"]}

    def part(phase: str, spent_s: float) -> Markup:
        figure, width = f"{1000 * spent_s:,.1f}", f"width:{spent_s / speed['step_s']:.2%}"
        inside = el("span", el("i", titles[phase], " "), figure)
        return el("div", inside, class_=f"in-{phase}", title=f"{titles[phase]} {figure} {unit}", style=width)

    def row(item: Facts) -> Markup:
        mark = el("b", text("report.slow-rank", language)) if item["slow"] else None
        bar = el("div", [part(*spent) for spent in item["phases"].items()], class_="bar")
        return el("li", el("div", f"rank {item['rank']} ", mark), el("small", node, " ", item["node"]), bar)

    lines = [el("p", _prose(localize(line, language))) for line in speed_lines(speed)]
    legend = [el("span", name, class_=f"key in-{phase}") for phase, name in titles.items()]
    bars = el("figure", el("figcaption", unit, legend), el("ul", *map(row, shown_ranks(speed))))
    return el("section", el("h2", text("report.speed", language)), lines, bars, id="speed")


def _charts(facts: Facts, language: str) -> Markup:
    metrics = facts["metrics"]
    series = metrics["series"]
    if not series:
        return el("p", text("report.no-metrics", language))
    last = max(max(item["step"]) for item in series.values())
    across = Scale(low=0, high=max(last, 1), size=1000)
    generations = [item for attempt in facts["attempts"] for item in attempt["generations"]]
    resumes = [item["first_step"] for item in generations[1:] if item["first_step"]]
    broken, width = [item["step"] for item in metrics["not_finite"]], metrics["steps_in_bucket"]

    inner = [(name, name.removeprefix("lr_layer_"), name) for name in INNER if name in series]

    constants: list[str] = []

    def chart(key: str, *lines: tuple[str, str, str], zero: bool = False) -> Markup:
        drawn = [
            Line(
                label=text(f"report.{legend}", language) if legend else "",
                style=style,
                series=metrics["done_again"] if name == "done_again" else series.get(name, {}),
                breaks=[(step + 1) // width * width for step in resumes if name == "done_again"],
            )
            for name, style, legend in lines
        ]
        marks = broken if key == "loss" else ()
        values = {value for line in drawn for end in ("low", "high") for value in line.series.get(end, ())}
        if len(values) == 1 and not marks:
            constants.append(text(f"report.{key}", language) + text("view.colon", language) + number(*values))
            return Markup("")
        return line_chart(
            text(f"report.{key}", language), drawn, across, resumes=resumes, broken=marks, zero=zero
        )

    count = sum(item["count"] for item in metrics["not_finite"])
    buckets = text("report.buckets", language, rows=f"{metrics['rows']:,}", width=width)
    return join(
        chart(
            "loss",
            ("done_again", "again", "loss-again"),
            ("loss", "one", "loss-train"),
            ("val_loss", "two", "loss-validation"),
        ),
        chart("norm", ("grad_norm", "one", "")),
        chart("rate", ("lr_embedding", "two", "rate-first"), *inner, ("lr", "one", "rate-last"), zero=True),
        chart("throughput", ("tokens_per_s", "one", ""), zero=True),
        chart("batch", ("global_batch", "one", ""), zero=True),
        chart("micro", ("micro_steps", "one", ""), zero=True),
        chart("gpu", ("gpu_utilization", "one", "gpu-busy"), ("gpu_memory", "two", "gpu-memory"), zero=True)
        if "gpu_utilization" in series
        else None,
        el("p", " · ".join(constants)) if constants else None,
        el("p", buckets, class_="dim"),
        el("p", text("report.not-finite", language, count=count), class_="dim") if count else None,
        el("p", text("report.dropped", language, count=metrics["dropped_steps"]), class_="dim")
        if metrics["dropped_steps"]
        else None,
    )


def _lost(facts: Facts, language: str) -> Markup:
    columns = ("detection_s", "restart_s", "repeated_s", "queue_s")
    counts, costs = (
        Counter(item["cause"] for item in facts["incidents"]),
        {it["cause"]: it for it in facts["lost_time"]},
    )
    rows: list[list[Any]] = [  # the cost of a restart that fails is that of the failure before it
        [
            localize(label("cause", cause), language),
            counts[cause],
            *(costs.get(cause, {}).get(key, 0.0) for key in columns),
        ]
        for cause in costs | counts
    ]
    if stalled_s := facts["effective_time"]["stalled_s"]:
        rows.append([localize(label("verdict", "stalled"), language), 0, stalled_s, 0.0, 0.0, 0.0])
    sums = [None if None in column else sum(column) for column in [*zip(*rows, strict=True)][1:]]
    cells = [
        [name, count, *(seconds(value, language) for value in times)]
        for name, count, *times in ([*rows, [text("report.sum", language), *sums]] if rows else ())
    ]
    titles = ("cause", "faults", "detection", "restart", "repeated", "queue")
    return _table("lost-by-cause", titles, cells, language, numbers=range(1, 6))


def _faults(facts: Facts, language: str) -> Markup:
    cells = [
        [
            moment(item["at"]),
            "{}.{}".format(*item["failed"]),
            _failure(item, language),
            item["step"],
            seconds(item["detection_s"], language),
            seconds(item["restart_s"], language),
            "-" if item["repeated_steps"] is None else item["repeated_steps"],
            _cost(item, language),
            join(el("div", item["reason"]), item["recovery"] and el("div", item["recovery"], class_="dim")),
        ]
        for item in facts["incidents"]
    ]
    titles = ("time", "attempt", "cause", "step", "detection", "restart", "repeated", "lost", "reason")
    return _table("all-faults", titles, cells, language, numbers=range(3, 8), prose=8)


def _cost(item: Facts, language: str) -> str:
    if item["counted_with"]:
        return text("report.counted-with", language, name="{}.{}".format(*item["counted_with"]))
    code = "report.cost" if item["lost_known"] else "report.cost-at-least"
    return "-" if item["lost_s"] is None else text(code, language, seconds=f"{item['lost_s']:.1f}")


def without_row(facts: Mapping[str, Any], language: str) -> Markup:
    """Notes on repeated steps that no fault explains, and on faults that are not recovered."""
    again, rows = facts["metrics"]["rows_done_again_without_fault"], facts["metrics"]["rows_done_again"]
    failures = facts["failures"] or 0
    open_ = failures - sum(fault["failures"] for fault in facts["faults"])
    return join(
        el(
            "p",
            text("report.again-without-fault", language, count=f"{again:,}", rows=f"{rows:,}"),
            class_="dim",
        )
        if again
        else None,
        el("p", text("report.not-recovered", language, count=open_, faults=failures), class_="dim")
        if open_ > 0
        else None,
    )


def _starts(facts: Facts, language: str) -> Markup:
    told = {item["failure"] for attempt in facts["attempts"] for item in attempt["generations"]}
    starts = [(attempt, item) for attempt in facts["attempts"] for item in attempt["generations"] or [{}]]
    cells = []
    for attempt, item in starts:
        name, nodes = f"{attempt['number']}.{item.get('number', '-')}", ", ".join(item.get("nodes", []))
        last = item.get("failed_step")
        if item.get("first_step") is not None:
            newest = item is starts[-1][1] and not item["failure"]
            last = facts["step"] if newest else facts["metrics"]["last_steps"].get(name, last)
        why = _why(attempt, item, told, language)
        cells.append(
            [name, attempt["job_id"], nodes, item.get("first_step"), last, _failure(item, language), why]
        )
    titles = ("attempt", "job", "nodes", "from-step", "to-step", "verdict", "reason")
    return _table("all-starts", titles, cells, language, numbers=range(3, 5), prose=6)


def _failure(item: Facts, language: str) -> str:
    """What failed and why; once where both say the same."""
    what, cause = item.get("verdict") or "", item.get("cause") or ""
    words = [localize(label("verdict", what), language), localize(label("cause", cause), language)]
    return (
        words[0]
        if cause == "hang" or what == "node-lost" or words[0] == words[1]
        else " · ".join(filter(None, words))
    )


def _why(attempt: Facts, item: Facts, told: Collection[str], language: str) -> Markup:
    """Why it was started (but for a failure that is `told` in its own row), why it failed, and what is known about that."""
    started = item.get("reason") or (attempt["reason"] if item.get("number", 1) == 1 else "")
    lines = [*item.get("digest", {}).get(language, "").splitlines(), *telling(item.get("lines", []))]
    return join(
        el("div", started, class_="dim") if started and started not in told else None,
        el("div", item["recovery"], class_="dim") if item.get("recovery") else None,
        el("div", item["failure"]) if item.get("failure") else None,
        el("div", attempt["end_reason"], class_="dim")
        if attempt["end_reason"] and item in attempt["generations"][-1:]
        else None,
        el("details", el("summary", text("report.lines", language)), el("pre", "\n".join(lines)))
        if lines
        else None,
        el("small", text("report.evidence", language), text("view.colon", language), item["evidence"])
        if item.get("evidence")
        else None,
    )


def _notices(facts: Facts, language: str) -> Markup:
    cells = [
        [
            moment(item["at"]),
            localize(_subject(item["verdict"], item["cause"]), language),
            _known(item["step"]),
            item["reason"],
        ]
        for item in facts["notices"]
    ]
    return _table(
        "notices", ("time", "cause", "step", "reason"), cells, language, numbers=range(2, 3), prose=3
    )


def _subject(verdict: str, cause: str) -> str:
    """A stall has the cause `hang`, which it has not proved to be."""
    if cause == "integrity":
        return Message("integrity.subject")
    return label("verdict", verdict) if verdict == "stalled" else label("cause", cause)


def _known(step: int) -> int | str:
    return step if step >= 0 else "-"


def _batch_changes(facts: Facts, language: str) -> Markup:
    cells = [[item["step"], item["reason"]] for item in facts["metrics"]["batch_changes"]]
    return _table("batch-changes", ("step", "reason"), cells, language, numbers=range(1), prose=1)


def _profiles(facts: Facts, language: str) -> Markup:
    cells = [
        [
            moment(item["at"]),
            item["first_step"],
            join(
                *(el("div", line) for line in item["digest"].get(language, "").splitlines()),
                el("small", item["path"]),
            ),
        ]
        for item in facts["profiles"]
    ]
    return _table(
        "profiles", ("time", "step", "where-time-went"), cells, language, numbers=range(1, 2), prose=2
    )


def _checkpoints(facts: Facts, language: str) -> Markup:
    cells = [
        [moment(item["at"]), item["step"] or "-", f"{item['attempt']}.{item['generation']}"]
        for item in facts["checkpoints"]
    ]
    return _table("saved", ("time", "step", "attempt"), cells, language, numbers=range(1, 2), folded=True)


def _table(
    key: str,
    titles: Sequence[str],
    rows: Sequence[Sequence[Any]],
    language: str,
    *,
    numbers: range = range(0),
    prose: int = -1,
    folded: bool = False,
) -> Markup:
    """A section with a table: the newest rows, and how many are left out. Nothing where there are none."""
    if not rows:
        return Markup("")

    def css_class(column: int) -> str:
        return "n" if column in numbers else "t" if column == prose else "w" if column == 0 else ""

    head = el(
        "tr",
        *(
            el("th", text(f"report.{title}", language), class_=css_class(at))
            for at, title in enumerate(titles)
        ),
    )

    def title(column: int) -> str | None:
        """On a phone a row is a paragraph, and a number there needs its title; a sentence and the first cell do not."""
        return None if column in {0, prose} else text(f"report.{titles[column]}", language)

    def line(row: Sequence[Any]) -> Markup:
        return el(
            "tr",
            *(
                el("td", "" if cell is None else cell, class_=css_class(at), data_title=title(at))
                for at, cell in enumerate(row)
            ),
        )

    shown = [line(row) for row in rows[-_MOST_ROWS:]]
    kind = "sentences" if prose >= 0 else "figures"
    table = el("div", el("table", el("thead", head), el("tbody", *shown), class_=kind), class_="scroll")
    left_out = len(rows) - len(shown)
    more = el("p", text("report.cut", language, count=left_out), class_="dim") if left_out else None
    if folded or len(rows) > _MOST_OPEN:
        table = el(
            "details", el("summary", text("report.all-of-them", language, count=f"{len(rows):,}")), table
        )
    return join(el("h2", text(f"report.{key}", language)), more, table)


def moment(at: float | None) -> str:
    """A time for people, UTC; "-" when unknown."""
    return "-" if at is None else datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S")


def seconds(value: float | None, language: str) -> str:
    """A length of time; "-" when unknown."""
    if value is None:
        return "-"
    if 0 < value < 10:
        return text("report.seconds", language, seconds=value)
    return duration(value, language)
