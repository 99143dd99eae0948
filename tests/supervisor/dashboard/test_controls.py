"""The page's link, pause, filter and charts in a real Chromium, while the runs go on."""

import json

from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.supervisor.report.page import page as report_page
from ciuic.supervisor.view.last_poll import RunSeen
from tests.supervisor.dashboard import scenes
from tests.supervisor.dashboard.scenes import look_at, page_of
from tests.supervisor.dashboard.test_browser import many, text_of, view, visit  # noqa: F401
from tests.supervisor.report.facts import report_of
from tests.supervisor.report.long_run import long_run
from tests.supervisor.runs import bare_run


def test_the_link_opens_in_its_language_beside_the_cookies_of_other_pages(root, view, monkeypatch):  # noqa: F811
    token = "a+b/c=" + scenes.TOKEN
    monkeypatch.setattr(scenes, "TOKEN", token)
    runs = many(root, 2)
    with page_of(root, lambda: runs) as (_, port):
        address = f"http://127.0.0.1:{port}/"
        view.context.add_cookies([{"name": "prefs", "value": '{"theme":"dark"}', "url": address}])
        view.goto(f"{address}?token={token}&lang=zh")
        assert text_of(view, "h1") == "所有任务"
        assert view.url == f"{address}?lang=zh"


def test_paused_pages_keep_their_data_and_say_so(root, view):  # noqa: F811
    runs = many(root, 3)
    with page_of(root, lambda: runs) as (page, port):
        visit(view, port, "#/")
        view.locator(".fleet tbody tr").nth(2).wait_for()
        rows = text_of(view, ".fleet tbody")
        view.locator("#hold").click()
        runs[0] = look_at("r-000", step=9777)
        page.ticked()
        view.locator(".fleet a", has_text="r-001").click()
        view.locator(".verdict .reason", has_text="rank").wait_for()
        assert text_of(view, "#age").startswith("Paused")
        view.go_back()
        view.locator(".fleet tbody tr").nth(2).wait_for()
        assert text_of(view, "#age").startswith("Paused")
        assert text_of(view, ".fleet tbody").count("r-00") == rows.count("r-00")
        assert "9,777" not in text_of(view, ".fleet tbody")
        view.locator("#hold").click()
        view.locator("td", has_text="9,777").first.wait_for()
        runs[0] = look_at("r-000", step=9888)
        page.ticked()
        view.locator("td", has_text="9,888").first.wait_for()
        assert view.locator("body").get_attribute("data-status") == "live"


def test_a_filter_outlasts_a_visit_and_says_when_nothing_matches(root, view):  # noqa: F811
    view.set_viewport_size({"width": 390, "height": 800})
    runs = many(root, 3)
    with page_of(root, lambda: runs) as (_, port):
        visit(view, port, "#/")
        view.locator("input").fill("r-002")
        assert view.locator(".fleet td", has_text="2 / 10,000").get_attribute("data-title") == "step"
        view.locator(".fleet a").click()
        view.locator("div.verdict").wait_for()
        view.go_back()
        view.locator(".fleet tbody tr").wait_for()  # there is only one
        assert view.locator("input").input_value() == "r-002"
        view.locator("input").fill("no such run")
        view.get_by_text("No run matches the filter.").wait_for()


def test_the_legend_and_the_last_tenth_follow_a_live_run(root, view):  # noqa: F811
    run, seen = bare_run(root, "r-1"), look_at("r-1")
    run.attempt(1).path.mkdir()

    def log(steps, **more):
        with run.metrics_of(1, 1).open("a") as file:
            file.writelines(json.dumps({"step": step, "loss": 9 / step, **more}) + "\n" for step in steps)

    log(range(1, 101))
    runs = [seen]
    with page_of(root, lambda: runs) as (page, port):
        visit(view, port, "#/r-1")
        chart = view.locator('figure[data-chart="loss"]')
        view.get_by_role("button", name="last tenth").click()
        chart.locator(".below", has_text="96").wait_for()
        log(range(101, 201), val_loss=0.5)
        runs[0] = look_at("r-1", step=200)
        page.ticked()
        chart.locator(".key", has_text="validation").wait_for()
        chart.locator(".below", has_text="190").wait_for()


def test_gpu_charts_are_drawn_and_each_incident_has_its_own_repeated_steps(root, view):  # noqa: F811
    run = long_run(root, steps=2000, faults=3)
    seen = RunSeen(run=run.run_id, history=fold(JournalReader(run.journal).new()))
    with page_of(root, lambda: [seen]) as (_, port):
        visit(view, port, f"#/{run.run_id}")
        gpu = view.locator('figure[data-chart="gpu"]')
        gpu.wait_for()
        assert gpu.locator(".key").count() == gpu.locator("path.line").count() == 2
        gpu.locator(".plot").press("ArrowLeft")
        assert "0.8" in gpu.locator(".values").inner_text()
        assert repeated_widths(view) == [50, 50, 50], "100 of 2,000 steps on 1,000 units"
        view.goto("about:blank")
    view.set_content(report_page(report_of(run), "en"))
    assert repeated_widths(view) == [50, 50, 50]


def repeated_widths(view):  # noqa: F811
    widths = view.locator("path.line.again").evaluate_all("all => all.map(one => one.getBBox().width)")
    return [round(width, -1) for width in widths]
