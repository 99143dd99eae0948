"""Killed workers may take long to exit, which must not cost the fork server."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("slow_exit.py")


@pytest.mark.parametrize(
    ("case", "servers", "told"),
    [
        ("responsive", 1, ["launch.workers_still_exiting"]),
        ("stopped", 2, ["agent.fork_server_stuck", "agent.fork_server_exited"]),
    ],
)
def test_only_a_fork_server_that_does_not_answer_is_killed(tmp_path, case, servers, told):
    environment = os.environ | {"PYTHONPATH": str(SCRIPT.parents[2])}
    command = [sys.executable, "-P", str(SCRIPT), case]
    said = subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=200)
    if (found := json.loads(said)) is None:
        pytest.skip("ptrace is not permitted")
    assert found == {"servers": servers, "told": told, "ordered": True}
