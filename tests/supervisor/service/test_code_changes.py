"""A restart with edited code is reported in an alert and in `explain`."""

import sys

from contract.journaling import _events as ev
from tests.waiting import wait_for

PROGRAM = """
import gate
from ciuic_progress import Phase, page_from_environment
import model
page = page_from_environment()
for step in range(9):
    page.mark(step=step, phase=Phase.FORWARD)
    open("train.log", "a").write("step")
    gate.reach(step)
"""


def test_an_edited_module_is_named_after_a_restart_in_place(harness):
    project = harness.project
    *timed, gate, _ = map(harness.gate, range(1, 8))
    (project / "train.py").write_text(PROGRAM)
    (project / "model.py").write_text("WIDTH = 1")
    run = harness.run(sys.executable, "train.py", settings=["run.steps=9", "checkpoint.resume=self"])
    harness.supervise()
    for earlier in timed:  # the agent has to see some steps pass
        run.wait_at(earlier)
        earlier.open()
    run.wait_at(gate)
    # A healthy program is not described as starting, although each command sees it for the first time.
    assert run.status()["reason_code"] == "detect.training_to_target"
    (project / "model.py").write_text("WIDTH = 2")
    gate.kill()
    (change,) = wait_for(lambda: run.events(ev.CodeChanged))
    assert (change.generation, change.files) == (2, (str(project / "model.py"),))
    (alert,) = (item for item in run.events(ev.AlertQueued) if item.key.startswith("code:"))
    assert "changed files: model.py" in alert.text["en"]
    assert "变更的文件：model.py" in harness.ciuic("explain", run.id, "--lang", "zh").stdout
