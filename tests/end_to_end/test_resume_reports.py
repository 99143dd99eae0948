"""What the hook reports about a resume reaches the alerts, `status` and `--follow`."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.formats.journal import events as ev

pytestmark = pytest.mark.slow


def start(harness, plan, *settings):
    harness.add("reports_checks.py")
    gate = harness.gate(4, generation=1)
    run = harness.run(sys.executable, "train.py", json.dumps(plan), settings=settings)
    harness.supervise()
    run.wait_at(gate)
    return run, gate


def alerts(run):
    return {item.key: item.text["en"] for item in run.events(ev.AlertQueued)}


def test_lost_state_outlasts_a_verified_resume_and_a_last_check_is_in_the_summary(harness):
    late = {"repeated_step": 3, "differs": ["loss"]}
    second, third = harness.gate(4, generation=2), harness.gate(4, generation=3)
    run, first = start(harness, {2: {"first": {"lost": ["[/b]{x}"]}}, 3: {"first": {}, "last": late}})
    name, lost = run.history().run, "state lost: [/b]{x}"
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(harness.ciuic, "wait", name)
        for killed, reached in ((first, second), (second, third)):
            killed.kill()
            run.wait_at(reached)
        status, facts = harness.ciuic("status", name).stdout, run.status()
        third.open()
        followed = waiting.result().stderr
    assert "Resumed at step 2, from disk; verified" in status
    assert facts["resumed"]["check"]["result"] == "verified"
    told = alerts(run)
    assert "verified" in told["recovered:1.3"]
    assert [key for key in told if key.startswith("checked:")] == ["checked:1.3"]
    assert all(lost in text for text in (status, facts["resume_problem"], told["recovered:1.2"]))
    assert "Resumed at step 2, from disk; repeated step 3" in followed
    for text in (followed, told["completed"]):
        assert f"{lost}; repeated step 3 differs" in text


def test_a_rejected_snapshot_is_restarted_at_once_and_spends_no_budget(harness):
    settings = ("max_failures=2", "same_failure_limit=1", "backoff_s=600", "backoff_max_s=600")
    run, gate = start(harness, {2: {"stop": "rejected"}}, *(f"supervisor.{item}" for item in settings))
    gate.kill()
    run.wait_for_end()
    assert "snapshot rejected" in alerts(run)["failure:checkpoint"]
    assert run.status()["resumed"]["check"]["result"] == "unchecked"


def test_other_weights_stop_the_run_and_are_no_io_error(harness):
    run, gate = start(harness, {2: {"stop": "behind"}})
    gate.kill()
    run.wait_for_end("failed")
    shown = harness.ciuic("explain", run.history().run, check=False).stdout
    assert "weights differ from the saved ones (head.weight)" in shown
    assert "I/O" not in shown + str(alerts(run))
