"""The page in a real Chromium: a live run, a daemon that goes and comes, hostile words, keys, and what a blind reader hears."""

import json
import re
import time

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply, fold
from ciuic.formats.protocol.metrics import merged
from ciuic.messages import localize
from ciuic.supervisor.report.page import page as report_page
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.run_view import build_view
from ciuic.supervisor.view.speed import speed_lines
from ciuic.supervisor.view.status import status_output
from tests.matrix import cases
from tests.ports import free_port
from tests.supervisor.core.make import failure
from tests.supervisor.dashboard.scenes import PATIENCE, TOKEN, bars, history_of, look_at, page_of, timed
from tests.supervisor.report.facts import report_of
from tests.supervisor.report.long_run import long_run
from tests.supervisor.report.test_report import HARMFUL
from tests.supervisor.runs import bare_run
from tests.supervisor.view.stored import append, stored_run
from tests.supervisor.view.stored import events as stored_events
from tests.waiting import wait_for


@pytest.fixture
def view(browser):
    """A page in the browser; whatever it complains of fails the test."""
    trouble = []
    context = browser.new_context(viewport={"width": 1280, "height": 900}, locale="en-US")
    context.set_default_timeout(PATIENCE)
    opened = context.new_page()
    opened.on(
        "console", lambda line: trouble.append(line.text) if line.type in {"error", "warning"} else None
    )
    opened.on("pageerror", lambda error: trouble.append(str(error)))
    opened.trouble = trouble
    yield opened
    context.close()
    assert not [
        line for line in trouble if "ERR_CONNECTION_REFUSED" not in line and "ERR_INCOMPLETE" not in line
    ]


def visit(view, port: int, place: str) -> None:
    view.context.request.get(f"http://127.0.0.1:{port}/?token={TOKEN}")  # leaves the cookie
    view.goto(f"http://127.0.0.1:{port}/{place}")


def text_of(view, selector: str) -> str:
    return view.locator(selector).inner_text()


def drawn_loss(view) -> dict[int, float]:
    """What the chart of the loss says under the cursor, step by step, as a person with arrow keys reads it."""
    plot = view.locator('figure[data-chart="loss"] .plot')
    found: dict[int, float] = {}
    view.mouse.move(0, 0)
    plot.press("Home")  # focus; the key itself means nothing here
    for _ in range(40):
        plot.press("ArrowLeft")
        said = text_of(view, 'figure[data-chart="loss"] .values')
        step = int(re.search(r"step ([\d,]+)", said)[1].replace(",", ""))
        value = re.search(r"training ([\d.]+)", said)
        if value:
            found[step] = float(value[1])
    return found


def map_as_the_beats_say(run, view) -> None:
    view.locator(".legend", has_text="progressing: 3").wait_for()
    beats = run.workers(generation=2)
    cells = view.locator("#ranks tbody tr").evaluate_all(
        "all => all.map(row => [...row.cells].map(cell => cell.innerText))"
    )
    assert [(int(row[0]), int(row[2])) for row in cells] == [(rank, beats[rank].pid) for rank in range(3)]
    view.locator("#ranks canvas").focus()
    view.keyboard.press("ArrowRight")
    view.keyboard.press("ArrowRight")
    assert text_of(view, "#ranks .cell") == "rank 1 on 0: progressing"


def test_a_run_that_crashes_and_recovers_is_followed_without_a_reload(harness, view) -> None:
    """From all runs to this one, through crash, recovery, the daemon's death and its return; values as in the files."""
    port = free_port()
    gate = harness.gate(12, generation=2)
    run = harness.standin("--fail-once-at=7", "--fail-rank=2", steps=60, ranks=3)
    other = harness.standin("--fail-at", "3", "--fail-code", "78", steps=400)
    daemon = harness.supervise(CIUIC_PAGE_PORT=str(port), CIUIC_PAGE_TOKEN=TOKEN)
    wait_for(lambda: f"dashboard: http://127.0.0.1:{port}/" in harness.log.read_text())
    visit(view, port, "#/")
    view.evaluate("window.mark = 'not reloaded'")
    view.locator(f"tr.needs a >> text={other.id}").wait_for()
    assert view.locator(".fleet a").first.inner_text() == other.id, "who needs a person stands first"
    view.locator(f".fleet a >> text={run.id}").click()
    view.locator(".verdict .word").wait_for()
    view.locator("text=stand-in was told to fail at step 7").first.wait_for()
    view.locator("section .life rect.restart").first.wait_for(state="attached")
    run.wait_at(gate, ranks=3)
    view.locator(".verdict.ok .word", has_text="Training").wait_for()
    [judged] = run.events(ev.Judged)
    assert view.locator("rect.verdict").count() == 1
    assert judged.suspects == (2,)
    assert view.locator("text=suspects: rank 2").count() == 1
    map_as_the_beats_say(run, view)

    daemon.kill()
    daemon.wait()
    view.locator("body[data-status=gone]").wait_for()
    assert "The supervisor does not answer" in text_of(view, "#age")
    harness.supervise(CIUIC_PAGE_PORT=str(port), CIUIC_PAGE_TOKEN=TOKEN)
    view.locator("body[data-status=live]").wait_for()

    gate.open()
    run.wait_for_end()
    view.locator(".verdict.done .word", has_text="Finished").wait_for()
    view.locator("text=60 / 60").wait_for()
    assert view.evaluate("window.mark") == "not reloaded"
    rows = merged(run.directory)
    shown = drawn_loss(view)
    assert len(shown) > 20
    for step, value in shown.items():
        assert value == pytest.approx(rows[step]["loss"], rel=1e-4), step
    told = run.events(ev.CheckpointSeen)
    assert int(view.locator("summary").last.inner_text().removeprefix("latest ")) > 0
    assert view.locator("td.n", has_text=str(told[-1].step)).count()


def test_words_of_a_run_do_no_harm(root, view) -> None:
    run = long_run(root, steps=300, faults=3, words=HARMFUL)
    over = fold(JournalReader(run.journal).new())
    state = ev.StateChanged(state="failed", reason=HARMFUL)
    failed = apply(over, ev.Event(seq=9999, time=2e9, epoch=1, body=state))
    runs = [RunSeen(run=run.run_id, history=failed), RunSeen(run=HARMFUL, history=failed)]
    with page_of(root, lambda: runs) as (_, port):
        visit(view, port, "#/")
        view.locator(".fleet tbody tr").nth(1).wait_for()
        assert HARMFUL in view.locator(".fleet a").all_inner_texts()
        visit(view, port, f"?lang=zh#/{run.run_id}")
        view.locator(".verdict.needs").wait_for()
        assert HARMFUL in view.locator(".reason").inner_text()
        assert view.locator("img").count() == 0
        assert view.locator("script").count() == 1
        assert view.title() == f"{run.run_id} · ciuic"


def test_a_run_that_is_not_there_is_said_so_and_one_that_goes_keeps_its_picture(root, view) -> None:
    bare_run(root, "r-1")
    over = history_of("r-2", 2, ev.StateChanged(state="cancelled", reason="asked"), at=1.0)
    runs = [look_at("r-1"), look_at("r-2", history=over)]
    with page_of(root, lambda: runs) as (page, port):
        visit(view, port, "")
        view.locator(
            ".fleet a", has_text="r-2"
        ).wait_for()  # all stand there, also where one alone is not over
        visit(view, port, "#/%")  # no address that anything could decode
        view.locator("#age", has_text="There is no run %.").wait_for()
        view.locator("main a", has_text="All runs").click()
        view.locator(".fleet a", has_text="r-1").click()
        view.locator(".verdict .word", has_text="Training").wait_for()
        runs.pop(0)
        page.ticked()
        view.locator("#age", has_text="The directory of r-1 has been removed").wait_for()
        assert text_of(view, "h1") == "r-1"
    view.close()  # so that no further answer is reported
    view.trouble[:] = [line for line in view.trouble if "404" not in line]


def test_of_a_run_in_trouble_the_trouble_stands_first(root, view) -> None:
    bare_run(root, "r-1")
    hung = {rank: {"idle_s": 1e5} for rank in range(16)}
    with page_of(root, lambda: [look_at("r-1", odd=hung)]) as (_, port):
        visit(view, port, "#/")
        view.locator(".fleet .state", has_text="✖ Hung").wait_for()
        assert "Training" not in text_of(view, ".fleet tbody")
        visit(view, port, "?lang=zh#/r-1")
        view.locator(".verdict .word", has_text="✖ 卡住").wait_for()


@pytest.mark.parametrize("resumed", [True, False])
def test_a_suspension_is_drawn_over_the_training(root, view, resumed) -> None:
    run = stored_run(root)
    for seconds in (0.001, 0.0, 10.0):  # too short to draw, its end not seen, drawn
        append(run, "job-suspended", attempt=1, since_s=0.0)
        if resumed or seconds < 10:
            append(run, "suspension-ended", after=seconds, attempt=1, suspended_s=seconds)
    facts = report_of(run)
    start = stored_events(run)[-2 if resumed else -1]["time"]
    assert len(facts["suspensions"]) == 2
    assert facts["suspensions"][-1] == pytest.approx(
        {"attempt": 1, "started_at": start, "ended_at": start + 10 if resumed else None}, abs=0.01
    )

    def check_timeline(name):
        bar = view.locator(".life rect.suspended")
        bar.wait_for(state="attached")
        bar.hover()  # fails if another bar covers it
        assert name in bar.text_content()
        assert view.locator(".life .key.suspended").inner_text() == name
        assert (
            bar.bounding_box()["width"] > view.locator(".life .plot").last.bounding_box()["width"] / 2
        ) != resumed

    seen = look_at(run.run_id, history=fold(JournalReader(run.journal).new()))
    with page_of(root, lambda: [seen]) as (_, port):
        visit(view, port, f"?lang=zh#/{run.run_id}")
        check_timeline("被 Slurm 挂起")
        view.goto("about:blank")
    view.set_content(report_page(facts, "en"))
    check_timeline("suspended by Slurm")


def many(root, count: int):
    for number in range(count):
        bare_run(root, f"r-{number:03}")
    kinds = [{}, {5: {"exit_code": 1}}, {3: {"idle_s": 1e5, "os_state": "T"}}]
    return [look_at(f"r-{number:03}", odd=kinds[number % 3], step=number) for number in range(count)]


@pytest.mark.slow  # a large case
def test_keys_and_filters_lead_through_a_hundred_runs(root, view) -> None:
    runs = many(root, 100)
    with page_of(root, lambda: runs) as (page, port):
        visit(view, port, "")
        view.locator(".fleet tbody tr").nth(99).wait_for()
        before = view.locator(".fleet tbody tr").evaluate_all("all => all.map(row => row.className)")
        order = ["needs", "bad", "acting", "watch", "ok", "waiting", "done"]
        assert [order.index(kind) for kind in before] == sorted(order.index(kind) for kind in before)
        view.keyboard.press("/")
        view.keyboard.type("r-04")
        assert view.locator(".fleet tbody tr").count() == 10
        view.keyboard.press("Tab")
        view.keyboard.press("j")
        assert view.evaluate("document.activeElement.textContent").startswith("r-04")
        name = view.evaluate("document.activeElement.textContent")
        view.keyboard.press("Enter")
        view.locator("h1", has_text=name).wait_for()
        view.locator(".command button").focus()
        runs[int(name[2:])] = look_at(name, step=8888)
        page.ticked()
        view.locator("text=8,888").first.wait_for()
        assert view.evaluate("document.activeElement.closest('.command') !== null"), "the focus stays"
        view.keyboard.press("g")
        view.locator("input").fill("")
        view.locator("input").blur()
        view.keyboard.press("p")
        runs[0] = look_at("r-000", step=9777)
        page.ticked()
        view.wait_for_function("document.getElementById('hold').getAttribute('aria-pressed') === 'true'")
        assert view.locator("text=9,777").all_inner_texts() == [], "it holds still"
        view.keyboard.press("p")
        view.locator("td", has_text="9,777").first.wait_for()


@pytest.mark.parametrize(
    ("width", "scheme", "language"),
    cases([(1280, "light", "zh"), (390, "dark", "en")], default=[(390, "dark", "en")]),
)
def test_nothing_hangs_over_the_edge_and_axe_finds_no_serious_fault(
    root, browser, width, scheme, language
) -> None:
    axe = pytest.importorskip(
        "axe_playwright_python.sync_playwright", reason="axe-playwright-python is missing"
    )
    run = long_run(root, steps=500, faults=6)
    over = fold(JournalReader(run.journal).new())
    trains = ev.StateChanged(state="running", reason="")
    going = apply(over, ev.Event(seq=9999, time=time.time(), epoch=1, body=trains))
    odd = timed(16, {1: 0.1}) | {3: {"idle_s": 40.0}, 5: {"exit_code": 1}}
    live = look_at(run.run_id, odd=odd, history=going)
    runs = [live, *many(root, 3)]
    context = browser.new_context(
        viewport={"width": width, "height": 900}, color_scheme=scheme, bypass_csp=True
    )
    context.set_default_timeout(PATIENCE)
    view = context.new_page()
    with page_of(root, lambda: runs) as (_, port):
        for place, there in (("", ".fleet tbody tr"), (run.run_id, "rect.verdict")):
            view.goto("about:blank")
            visit(view, port, f"?lang={language}#/{place}")
            view.locator(there).first.wait_for(state="attached")
            assert view.evaluate("document.documentElement.scrollWidth") <= width
            if place:  # 400 steps of 78 minutes
                view.locator(".tiles b", has_text=re.compile(r"21\.6 (days|天)")).wait_for()
            else:
                assert view.locator(".fleet small", has_text="2 × 8").count() > 1
            found = axe.Axe().run(view).response["violations"]
            serious = [
                (item["id"], item["nodes"][0]["html"])
                for item in found
                if item["impact"] in {"serious", "critical"}
            ]
            assert not serious, place
    context.close()


# Whether cells 1, 2 and 3 of the map are of one grey, below the number in them.
LOOK = """() => {
  const canvas = document.querySelector("#ranks canvas"), side = 28 * devicePixelRatio, wide = canvas.width;
  const data = canvas.getContext("2d").getImageData(0, 0, wide, side).data;
  const grey = (x, y) => { const at = (y * wide + x) * 4; return 0.3 * data[at] + 0.6 * data[at + 1] + 0.1 * data[at + 2]; };
  return [1, 2, 3].map((rank) => {
    const found = [0.2, 0.5, 0.8].map((share) => grey(Math.round((rank + share) * side), Math.round(side / 2)));
    return Math.max(...found) - Math.min(...found) < 5;
  });
}"""


def test_states_are_told_by_words_and_shapes_besides_colours(root, view) -> None:
    run = bare_run(root, "r-1")
    odd = {1: {"exit_code": 1}, 2: {"os_state": "T"}, 5: {"idle_s": 40.0}}
    with page_of(root, lambda: [look_at(run.run_id, odd=odd)]) as (_, port):
        visit(view, port, f"#/{run.run_id}")
        view.locator(".legend .key").first.wait_for()
        legend = view.locator(".legend .key").all_inner_texts()
        assert {line.partition(":")[0] for line in legend} >= {
            "progressing",
            "stopped by a signal",
            "waiting longer than usual",
        }
        # Without any colour a failed rank still differs from one that moves: it has a hole.
        flat = view.evaluate(LOOK)
        assert flat == [False, False, True], "1 has failed, 2 is stopped, 3 moves"


def test_the_speed_panel_marks_the_slow_rank_and_says_what_status_says(root, view) -> None:
    run = bare_run(root, "r-1")
    runs = [look_at(run.run_id, nodes=1, size=3)]

    def shows(odd: dict[int, dict]) -> None:
        runs[0] = look_at(run.run_id, nodes=1, size=3, odd=odd)
        publisher.ticked()

    def status_says(language: str) -> list[str]:
        lines = speed_lines(status_output(build_view(runs[0]))["speed"])
        return [localize(line, language).replace("`", "") for line in lines]

    with page_of(root, lambda: runs) as (publisher, port):
        visit(view, port, f"#/{run.run_id}")
        view.locator(".verdict.ok").wait_for()
        assert view.locator("#speed").is_hidden()
        shows(timed(3, {1: 0.11}))
        view.locator("#speed li b").wait_for()
        usual = pytest.approx({"data": 0.05, "forward": 0.15, "backward": 0.3, "wait": 0.5}, abs=0.005)
        slow = pytest.approx({"data": 0.55, "forward": 0.15, "backward": 0.3}, abs=0.005)
        assert bars(view) == {"rank 0": usual, "rank 1 ▲ slow": slow, "rank 2": usual}
        assert view.locator("#speed > div p").all_inner_texts() == status_says("en")
        assert "Rank 1 on node n0 waits 0.11 s for data" in status_says("en")[1]
        assert {"1920\nTokens/s", "0.2 s\nStep time"} <= set(view.locator(".tiles div").all_inner_texts())

        view.locator("#speed li").nth(1).hover()
        figures = "rank 1 ▲ slow: data 110 · forward 30 · backward 60 ms per step"
        assert text_of(view, "#speed .cell") == figures
        view.mouse.move(0, 0)
        view.locator("#speed li").nth(2).focus()
        shows(timed(3, {2: 0.1}))
        view.locator("#speed .cell", has_text="rank 2 ▲ slow: data 100").wait_for()
        assert view.locator("#speed li:focus b").count() == view.locator("#speed li b").count() == 1

        view.locator("#language").click()
        view.locator("#speed li b", has_text="慢").wait_for()
        assert view.locator("#speed > div p").all_inner_texts() == status_says("zh")
        shows({})
        view.locator("#speed").wait_for(state="hidden")


@pytest.mark.slow  # a large case
def test_16384_ranks_are_drawn_and_a_rank_is_found_under_the_pointer(root, view) -> None:
    run = bare_run(root, "big-1")
    odd = {9000: {"exit_code": 1}, **{rank: {"idle_s": 40.0} for rank in range(8, 16)}}
    seen = [look_at(run.run_id, nodes=2048, odd=odd)]
    with page_of(root, lambda: seen) as (_, port):
        visit(view, port, "")
        view.locator(".legend", has_text="16,375").wait_for()
        assert view.evaluate("document.querySelectorAll('*').length") < 1500, "no element a rank"
        row = view.locator("#ranks tbody tr").first.locator("td").all_inner_texts()
        assert row[:2] == ["9000", "n1125"]
        assert "Rows with anomalies: 2" in text_of(view, "#track")
        view.locator("#ranks canvas").focus()
        for _ in range(9):
            view.keyboard.press("ArrowRight")
        assert text_of(view, "#ranks .cell") == "rank 8 on n1: waiting longer than usual"
        view.locator("select").select_option("still")
        view.locator(".legend", has_text="50 – 75 %").or_(view.locator(".legend", has_text="75 – 100 %")).or_(
            view.locator(".legend", has_text="timeout exceeded")
        ).wait_for()


@pytest.mark.parametrize(("language", "off"), [("en", "Alerts are off"), ("zh", "告警未启用")])
def test_incidents_come_first_constants_have_no_chart_and_counts_match(
    root, view, monkeypatch, language, off
):
    monkeypatch.delenv("CIUIC_WECOM_KEY", raising=False)
    run = long_run(root, steps=300, faults=7)
    for path in run.metrics.glob("*.jsonl"):
        rows = (json.loads(line) | {"global_batch": 4321} for line in path.read_text().splitlines())
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    runs = [RunSeen(run=run.run_id, history=fold(JournalReader(run.journal).new())), *many(root, 3)]
    with page_of(root, lambda: runs) as (_, port):
        visit(view, port, f"?lang={language}#/{run.run_id}")
        chart = view.locator("figure[data-chart]").first.bounding_box()
        assert view.locator("#incidents").bounding_box()["y"] < chart["y"]
        assert view.locator("#incidents tbody tr").count() == 7
        assert "7" in view.locator(".tiles b").all_inner_texts()
        assert view.locator('figure[data-chart="batch"]').count() == 0
        assert "4321" in text_of(view, ".constants")
        assert off in text_of(view, ".tiles")
        view.keyboard.press("g")
        for search, count in (("", 4), ("r-00", 3)):
            view.locator("input").fill(search)
            tiles = map(int, view.locator(".groups b").all_inner_texts())
            assert sum(tiles) == view.locator(".fleet tbody tr").count() == count


def test_a_failed_run_is_red_and_shows_its_traceback_as_it_was_printed(root, view) -> None:
    lines = (
        '  File "train.py", line 3, in <module>',
        "    loss = <b>x</b> / 0",
        "           ^^^^^^^^^^^^",
        "ZeroDivisionError",
    )
    failed = history_of("r-1", 1, failure(lines=lines), ev.StateChanged(state="failed", reason="bug"), at=1.0)
    bare_run(root, "r-1")
    runs = [RunSeen(run="r-1", history=failed), RunSeen(run="r-2", history=History(run="r-2"))]
    view.set_viewport_size({"width": 390, "height": 800})
    with page_of(root, lambda: runs) as (_, port):
        visit(view, port, "#/")
        view.locator(".fleet tbody tr").nth(1).wait_for()
        assert "-" not in view.locator(".fleet td:visible").all_inner_texts()
        visit(view, port, "#/r-1")
        bar = view.locator(".verdict.needs")
        bar.wait_for()
        assert bar.evaluate("bar => getComputedStyle(bar).borderLeftColor") == "rgb(165, 15, 45)"
        assert bar.locator("pre").inner_text() == "\n".join(lines)
        assert bar.locator("li, pre b").count() == 0
        assert "-" not in view.locator("#incidents td:visible, .tiles b:visible").all_inner_texts()
        assert view.evaluate("document.documentElement.scrollWidth") <= 390
