"""The loss curve of a real Trainer, in a browser that stays open through a kill."""

import json
import re
import sys

import pytest

from tests.ports import free_port
from tests.supervisor.dashboard.scenes import TOKEN
from tests.supervisor.dashboard.test_browser import text_of, view, visit  # noqa: F401
from tests.waiting import wait_for


def test_each_step_has_its_logged_loss_and_the_repeated_steps_agree(harness, view):  # noqa: F811
    """It is killed after step 5 and resumes at 3. The agent sees each step before the Trainer logs its loss."""
    harness.add("gated_losses.py")
    first = [harness.gate(step, "log", generation=1) for step in range(1, 6)]
    fault, resumed = harness.gate(5, generation=1), harness.gate(3, generation=2)
    second = [harness.gate(step, "log", generation=2) for step in range(4, 7)]
    run = harness.run(sys.executable, "train.py", settings=["checkpoint.memory=false"])
    harness.supervise(CIUIC_PAGE_PORT=str(port := free_port()), CIUIC_PAGE_TOKEN=TOKEN)
    wait_for(lambda: f"dashboard: http://127.0.0.1:{port}/" in harness.log.read_text())
    visit(view, port, f"#/{run.id}")
    view.evaluate("window.mark = 'not reloaded'")

    for gate in (*first, fault, resumed, *second):
        run.wait_at(gate)
        if gate is fault:
            view.get_by_text("5 steps in buckets of 1").wait_for()
            gate.kill()
        else:
            gate.open()
    run.wait_for_end()
    view.locator(".verdict.done").wait_for()

    caption = view.get_by_text("6 steps in buckets of 1").inner_text()
    lines = map(str.split, (harness.project / "losses").read_text().splitlines())
    logged = {int(step): float(loss) for step, loss in lines}
    for step in range(6, 0, -1):  # the cursor begins at the last step
        view.locator('figure[data-chart="loss"] .plot').press("ArrowRight" if step == 6 else "ArrowLeft")
        shown = re.search(
            r"step (\d+).*training ([\d.]+)", text_of(view, 'figure[data-chart="loss"] .values')
        )
        assert (int(shown[1]), float(shown[2])) == pytest.approx((step, logged[step]), rel=1e-3)
    assert view.evaluate("window.mark") == "not reloaded"

    report = json.loads(harness.ciuic("report", run.id, "--json").stdout)
    curve = report["metrics"]["series"]["loss"]
    assert (curve["step"], curve["low"]) == ([1, 2, 3, 4, 5, 6], curve["high"])
    repeated = [
        re.search(r"Repeated steps: (\d+)", caption)[1],
        view.locator("#incidents tbody td").nth(6).inner_text(),
        report["faults"][0]["repeated_steps"],
        report["metrics"]["rows_done_again"],
        re.search(r"(\d+) steps repeated", harness.ciuic("explain", run.id, "--lang=en").stdout)[1],
    ]
    assert list(map(int, repeated)) == [2] * 5
