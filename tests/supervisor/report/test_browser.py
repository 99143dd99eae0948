"""The report in a real Chromium, without a network."""

import json
import shutil
from dataclasses import replace

import pytest

from ciuic.messages import text
from ciuic.supervisor.report.curves import Curves
from ciuic.supervisor.report.facts import report_output
from ciuic.supervisor.report.page import page
from ciuic.supervisor.view.outputs import rendered
from ciuic.supervisor.view.run_view import build_view
from tests.matrix import cases
from tests.supervisor.dashboard.scenes import bars, look_at, timed
from tests.supervisor.report.facts import report_of
from tests.supervisor.report.long_run import long_run
from tests.supervisor.report.test_report import HARMFUL

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
pytestmark = pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed (Debian's package)")


@pytest.fixture(scope="module")
def browser():
    with playwright.sync_playwright() as running:
        opened = running.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"], timeout=120_000)
        yield opened
        opened.close()


@pytest.mark.parametrize("width", cases([1280, 390], default=[390]))
def test_it_opens_without_a_network_and_draws(root, tmp_path, browser, width) -> None:
    run = long_run(root, steps=2000, faults=5, words=HARMFUL, spike_at=700)
    facts = report_of(run)
    place = tmp_path / "report.html"
    place.write_text(page(facts, "zh"))
    asked, trouble = [], []
    context = browser.new_context(viewport={"width": width, "height": 900}, offline=True)
    view = context.new_page()
    view.on("request", lambda request: asked.append(request.url))
    view.on("console", lambda line: trouble.append(line.text))
    view.on("pageerror", lambda error: trouble.append(str(error)))
    view.goto(place.as_uri(), timeout=60_000)
    assert asked == [place.as_uri()], "one file, and nothing else was asked for"
    assert not trouble
    assert run.run_id in view.title(), "no text of the run was carried out"
    # The element that is not executed is the only one; what it holds are the facts.
    assert view.locator("script").count() == 1
    assert json.loads(view.locator("#facts").text_content()) == json.loads(json.dumps(facts))
    boxes = [box for svg in view.locator("svg").all() if (box := svg.bounding_box())]
    assert len(boxes) == 7
    assert view.locator("#speed").count() == 0, "no step was timed"
    constant = text("report.micro", "zh") + text("view.colon", "zh") + "2"
    assert view.get_by_text(constant, exact=True).is_visible(), "a value that never changes has no chart"
    assert all(box["width"] > width * 0.6 and box["height"] > 80 for box in boxes)
    drawn = view.locator("svg path.line:not(.again)").evaluate_all(
        "all => all.map(one => one.getTotalLength())"
    )
    assert view.locator("svg path.line.again").count() == 5, "the repeated steps of each fault are one curve"
    assert all(length > 500 for length in drawn)
    assert len(drawn) >= 8
    assert view.evaluate("document.documentElement.scrollWidth") <= width, "nothing hangs over the edge"
    if width < 600:  # there a row is a paragraph: a number says what it is
        titled = view.locator(".sentences td.n").evaluate_all("all => all.map(one => one.dataset.title)")
        assert titled
        assert all(titled)
    sentences = [box for cell in view.locator("td.t").all() if (box := cell.bounding_box())]
    assert sentences
    assert all(box["x"] + box["width"] <= width for box in sentences), "a phone shows the reasons too"
    context.close()


def test_the_speed_is_drawn_without_javascript(browser) -> None:
    seen = build_view(look_at("r", nodes=3, odd=timed(24, {20: 0.11})))
    *others, last = seen.observation.nodes
    seen = replace(seen, observation=replace(seen.observation, nodes=(*others, replace(last, node=HARMFUL))))
    facts = rendered(report_output(seen, (), Curves(width=1)))
    assert len(facts["speed"]["ranks"]) == 24
    context = browser.new_context(viewport={"width": 390, "height": 900}, java_script_enabled=False)
    view = context.new_page()
    view.set_content(page(facts, "en"))
    usual = pytest.approx({"data": 0.05, "forward": 0.15, "backward": 0.3, "wait": 0.5}, abs=0.005)
    slow = pytest.approx({"data": 0.55, "forward": 0.15, "backward": 0.3}, abs=0.005)
    assert [*bars(view).items()] == [("rank 20 ▲ slow", slow), *((f"rank {n}", usual) for n in range(4))]
    assert view.locator("#speed p").all_inner_texts() == [
        "speed: 0.2 s per step, 480.0 samples/s, 15,360 tokens/s",
        facts["speed"]["reason"],
        facts["speed"]["advice"],
        "Showing 5 of 24 ranks, the slow ones first.",
    ]
    assert view.locator("#speed li small").first.inner_text() == f"node {HARMFUL}"
    assert view.locator("#speed li .in-data").first.get_attribute("title") == "data 110.0 ms per step"
    assert view.evaluate("document.documentElement.scrollWidth") <= 390
    context.close()
