"""The warning that a save will fail comes before the save, and lasts only while it is true."""

import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.warnings import Warned

pytestmark = [pytest.mark.slow, pytest.mark.train, pytest.mark.timeout(600)]


def warned_run(harness, case):
    harness.add("failing_saves.py")
    gate, end = harness.gate(1, attempt=1), harness.gate(5)
    run = harness.run(sys.executable, "train.py", case, settings=["checkpoint.memory_interval_steps=1"])
    harness.supervise()
    run.wait_at(gate)
    alerts = run.wait(
        lambda: [it for it in run.events(ev.AlertQueued) if it.key == "warned:save"], "the alert"
    )
    assert "the save at step 4 will probably fail" in alerts[0].text["en"]
    assert "ValueError" in run.status()["warning"]
    gate.open()
    return run, end


def test_the_fixed_script_continues_at_the_failed_save_without_a_warning(harness):
    run, end = warned_run(harness, "generation")
    run.wait_for_end("failed")
    assert run.status()["newest_checkpoint"]["step"] == 4
    (harness.project / "fixed").touch()
    end.open()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert (len(run.events(Warned)), run.status()["warning"]) == (1, None)


def test_a_save_that_succeeds_withdraws_the_warning(harness):
    run, end = warned_run(harness, "generation-repaired")
    run.wait_at(end)
    run.wait(lambda: run.status()["warning"] is None, "the withdrawal")
    end.open()
    run.wait_for_end()
    assert [bool(item.reason) for item in run.events(Warned)] == [True, False]
