"""Every kind of condition is in every view, in the same words."""

import ast
import html
import re
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciuic import supervisor
from ciuic.cli.supervision import follow
from ciuic.cli.supervision.commands.explain import explain
from ciuic.cli.supervision.commands.report import report
from ciuic.cli.supervision.commands.status import status
from ciuic.config import dump
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import encode
from ciuic.messages import localize
from ciuic.messages.language import LANGUAGES
from ciuic.supervisor.adapters import leadership
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.messages.labels import labels
from ciuic.supervisor.core.model.actions import Tell
from ciuic.supervisor.core.model.condition import URGENT
from ciuic.supervisor.core.model.verdict import NOTICES
from ciuic.supervisor.view import load, run_view
from ciuic.supervisor.view.effective_state import coming, snapshot
from ciuic.supervisor.view.last_poll import RunSeen
from tests.matrix import cases
from tests.sources import CHECKOUT
from tests.supervisor.core.make import events, history
from tests.supervisor.core.world import alerts_for
from tests.supervisor.dashboard.conftest import browser  # noqa: F401
from tests.supervisor.dashboard.scenes import page_of
from tests.supervisor.dashboard.test_browser import view, visit  # noqa: F401
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.schemas import check
from tests.supervisor.view.conditions import SCENES
from tests.supervisor.view.test_run_view import exported, printed  # noqa: F401

SOURCE = Path(supervisor.__file__).parent
END = (
    ev.AttemptEnded(attempt=1, job_state="ended-ok", reason=""),
    ev.StateChanged(state="completed", reason="done"),
)


@pytest.fixture
def supervised(root):
    lock = leadership.take(root)
    yield
    lock.release()


def journal_lines(scene):
    """Those so far, and those that end the run."""
    lines = [encode(event) for event in events(*scene.start, *scene.events, *END)]
    return b"".join([*lines[:2], scene.damage, *lines[2 : -len(END)]]), b"".join(lines[-len(END) :])


def staged(root, scene, monkeypatch):
    """A run directory with the scene's journal and settings. Every look at it sees the scene's observation."""
    job = {"nodes": 2, "ranks_per_node": 1, "spare_nodes": 0, **scene.settings.get("job", {})}
    run = bare_run(root, "r", config := config_of(**scene.settings | {"job": job}))
    if scene.unknown_setting:
        run.config.write_text(dump(config).replace("[run]\n", f"[run]\n{scene.unknown_setting} = 1\n"))
    run.journal.write_bytes(journal_lines(scene)[0])
    monkeypatch.setattr(time, "time", lambda: scene.now)
    monkeypatch.setattr(Observer, "poll", lambda *_: scene.observation)
    monkeypatch.setattr(load, "journal_trouble", lambda *_: "")
    monkeypatch.setattr(run_view, "disk_problem", lambda _: scene.disk_problem)
    return run


def followed(run, scene, monkeypatch, capsys):
    """What `--follow` says of a run that ends after one look."""

    def end_run(_seconds):
        run.journal.write_bytes(b"".join(journal_lines(scene)))

    with monkeypatch.context() as patch:
        patch.setattr(follow.ForegroundSupervisor, "ensure", lambda _: "")
        patch.setattr(follow, "_leave_on_signals", lambda _: None)
        # Not `time.sleep` itself, which other threads of this process call too.
        patch.setattr(follow, "time", SimpleNamespace(**vars(time) | {"sleep": end_run}))
        follow.follow(follow.Followed(run=run, interrupts=None, seq=0, attempt=1))
    return capsys.readouterr().err


def flat(text):
    return re.sub(r"[\s`]", "", text)


@pytest.mark.parametrize(
    ("kind", "lang"),
    cases(
        [(kind, lang) for kind in SCENES for lang in LANGUAGES],
        default=[(kind, LANGUAGES[number % 2]) for number, kind in enumerate(SCENES)],
    ),
)
@pytest.mark.usefixtures("supervised")
def test_a_condition_is_in_every_view(root, view, printed, monkeypatch, capsys, tmp_path, kind, lang):  # noqa: F811
    scene = SCENES[kind]
    run = staged(root, scene, monkeypatch)
    monkeypatch.setenv("CIUIC_LANG", lang)
    reading = load.read(run, scene.now, 0.0, slurm=None)
    [condition] = [
        it for it in run_view.view_of(reading, scene.now, supervised=True).conditions if it.kind == kind
    ]
    shown = replace(snapshot(reading, scene.now, supervised=True), disk_problem=scene.disk_problem)
    published = [RunSeen(run="r", history=reading.history, shown=shown)]

    outputs = [check(one.__name__, printed(one, "r", as_json=True)) for one in (status, explain, report)]
    for output in (*outputs, check("runs", printed(status, "", as_json=True))["runs"][0]):
        assert (kind, condition.reason) in [(item["kind"], item["reason"]) for item in output["conditions"]]
    assert exported(published)[
        "ciuic_run_conditions", ("kind", kind), ("run", "r"), ("severity", condition.severity)
    ]

    alerts = [
        it.alert.full_text or it.alert.text for it in coming(reading, scene.now) if isinstance(it, Tell)
    ]
    said = flat(localize(next(iter(condition.lines), condition.reason), lang))
    assert any(said in flat(alert[lang]) for alert in alerts) == scene.alerted, alerts

    printed(report, "r", lang=lang, output=tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text().partition("<script")[0]
    detailed = {
        "status": printed(status, "r", lang=lang),
        "explain": printed(explain, "r", lang=lang),
        "report": html.unescape(re.sub(r"<[^>]*>", "", page)),
    }
    brief = {"run list": printed(status, "", lang=lang)}
    with page_of(root, lambda: published) as (_, port):
        visit(view, port, f"?lang={lang}#/r")
        detailed["dashboard"] = view.locator("div.verdict").inner_text()
        assert not (condition.severity in URGENT and view.locator(".verdict.ok").count()), "it is not green"
        view.keyboard.press("g")
        brief["dashboard list"] = view.locator(".fleet tbody").inner_text()
        view.goto("about:blank")
    brief["--follow"] = followed(run, scene, monkeypatch, capsys)

    reason = flat(localize(condition.reason, lang))
    for name, text in (detailed | ({} if condition.severity == "note" else brief)).items():
        assert reason in flat(text), f"{name}:\n{text}"
    advice = getattr(condition.advice, "args", {}).get("fix", condition.advice)
    for name, text in (detailed | {"--follow": brief["--follow"]}).items():
        assert flat(localize(advice, lang)) in flat(text), f"{name}:\n{text}"


def test_the_daily_digest_counts_the_warnings():
    config = config_of(alerts={"wecom": [{"digest": "02:45", "time_zone": "UTC"}]})
    alerts = alerts_for(history(*SCENES["inexact_resume"].events), config=config)
    [digest] = [alert for alert in alerts if alert.key.startswith("digest")]
    assert ", 1 warning (see ciuic status), step 10" in digest.text["en"]


def test_every_kind_has_a_scene_and_a_row_in_the_manual():
    trees = (ast.parse(path.read_text()) for path in SOURCE.rglob("*.py") if "Condition(" in path.read_text())
    calls = (it for tree in trees for it in ast.walk(tree) if isinstance(it, ast.Call))
    named = (
        word.value
        for it in calls
        if getattr(it.func, "id", "") == "Condition"
        for word in it.keywords
        if word.arg == "kind"
    )
    kinds = {it.value for it in named if isinstance(it, ast.Constant)}
    kinds |= {*NOTICES, *labels("warning"), "snapshots_local", "alerts"} - {"default"}
    assert kinds == set(SCENES)
    for lang in LANGUAGES:
        manual = (CHECKOUT / "docs" / lang / "reference" / "conditions.md").read_text().split("\n## ")[1]
        rows = (line.split("|")[1] for line in manual.splitlines() if line.startswith("| `"))
        assert {name for row in rows for name in re.findall(r"`(\w+)`", row)} == kinds
