"""The steps that a script trains with a loss of NaN are lost."""

import json
import sys


def test_a_script_that_ends_with_nan_has_lost_all_steps_since_its_checkpoint(harness):
    harness.add("nan_reports.py")
    gates = [harness.gate(step) for step in (2, 3, 12)]
    run = harness.run(sys.executable, "train.py")
    harness.supervise()
    for gate in gates:
        run.wait_at(gate)
        gate.open()
    run.wait_for_end("failed")
    report = json.loads(harness.ciuic("report", run.id, "--json").stdout)
    assert (report["open_fault"]["cause"], report["open_fault"]["repeated_steps"]) == ("nan", 12)
