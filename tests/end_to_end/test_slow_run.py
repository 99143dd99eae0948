"""`explain --compare` and `dump` on a plain loop with a slow rank, which later hangs."""

import re
import sys

import pytest

from tests.supervisor.schemas import check

TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
STALLS = ("monitor.hang_floor_s=20", "monitor.hang_grace_s=600")  # reported soon, and not restarted
BEFORE_COLLECTIVE = '    time.sleep(fault("other"))\n    if step'


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_slow_run_is_compared_and_is_no_hang_until_it_stalls(harness):
    harness.add("slow_loop.py")
    harness.supervise()
    fast = harness.run(*TORCHRUN, "train.py", "plain", "steps=40", settings=STALLS)
    fast.wait_for_end()
    program = harness.project / "train.py"
    gated = f'    __import__("gate").reach(0)\n{BEFORE_COLLECTIVE}'
    program.write_text(source := program.read_text().replace(BEFORE_COLLECTIVE, gated))
    slow = harness.run(*TORCHRUN, "train.py", "plain", "data=0.3@1", "steps=100000", settings=STALLS)
    slow.wait(lambda: slow.status()["speed"]["slow_ranks"] == [1], "the slow rank")

    printed = harness.ciuic("explain", slow.id, "--compare", fast.id, "--json").stdout
    found = check("explain", printed)["comparison"]
    assert found["phase"] == "data"
    assert found["reason"].endswith("is in data (rank 1).")
    differences = {kind: list(keys) for kind, keys in found["differences"].items()}
    assert differences == {
        "settings": ["job.command"],
        "code": ["gate.py", "train.py"],
        "libraries": [],
        "nodes": [],
    }
    assert "training goes on" in harness.ciuic("dump", slow.id, "--lang=en").stdout.splitlines()[2]

    gate = harness.gate(0, rank=1)
    gate.wait()
    slow.wait(lambda: slow.history().open_stall, "the stall")
    _, stacks, recorders = harness.ciuic("dump", slow.id, "--lang=en").stdout.splitlines()
    line = source.splitlines().index("        dist.all_reduce(stop)") + 1
    assert stacks.startswith(f"rank 0 in all_reduce (train.py:{line}); rank 1 in _wait (gate.py:")
    assert re.fullmatch(r"all_reduce .*: entered by rank 0, not by rank 1", recorders)
