"""What ranks tell each other through torch's store is authenticated."""

import json
import socket
import stat
import sys
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.ledger import SharedMemoryLedger
from ciuic.agent.workers.progress_records import page_directory
from ciuic_hook.resume.run_context import RunContext
from ciuic_hook.shared.saves.ledger import Settings, mailbox
from ciuic_hook.shared.training import agreement
from ciuic_hook.shared.training.agreement import Ranks
from tests.harness.harness import TORCHRUN

KEY, VALUE = "ciuic/1/decision", {"path": "out/检查点-10"}


@pytest.fixture
def store(monkeypatch):
    from torch.distributed import TCPStore

    listener = socket.create_server(("127.0.0.1", 0))
    made = TCPStore(*listener.getsockname(), is_master=True, master_listen_fd=listener.detach())
    monkeypatch.setattr(agreement, "default_store", lambda: made)
    monkeypatch.setattr("os._exit", sys.exit)
    return made


@pytest.fixture
def join(make_starts, monkeypatch):
    """Makes this process a rank on a node of one run."""
    starts = make_starts()
    for name, value in {"ATTEMPT": 1, "GENERATION": 1, "RUN_DIR": starts.run.path}.items():
        monkeypatch.setenv(f"CIUIC_{name}", str(value))

    def as_rank(rank, attempt=1):
        SharedMemoryLedger(starts.run, attempt, starts.config, f"n{rank}").fill(1)
        folder = Path(mailbox(str(page_directory(starts.run, attempt, 1).parent), f"n{rank}"))
        assert stat.S_IMODE((folder / agreement.SECRET).stat().st_mode) == 0o600
        RunContext(str(folder), Settings())
        return Ranks(rank, 2, "1")

    return as_rank


def test_a_value_reaches_another_node(store, join):
    join(0).publish("decision", VALUE)
    assert join(1).receive("decision", 60) == VALUE


@pytest.mark.parametrize("fault", ["unsigned", "changed", "binary", "other key", "other attempt"])
def test_a_value_that_is_not_authentic_ends_the_rank(store, join, capfd, fault):
    join(0, 2 if fault == "other attempt" else 1).publish("decision", VALUE)
    Ranks(0, 2, "2").publish("decision", VALUE)
    wrong = {
        "unsigned": json.dumps(VALUE),
        "changed": store.get(KEY).replace(b"out/", b"tmp/"),
        "binary": b"\xff",
        "other key": store.get("ciuic/2/decision"),
    }
    store.set(KEY, wrong.get(fault, store.get(KEY)))
    with pytest.raises(SystemExit, match="1"):
        join(1).receive("decision", 60)
    assert "failed authentication" in capfd.readouterr().err


OVERWRITES = """
import torch, ciuic_progress
torch.distributed.init_process_group("gloo")
if torch.distributed.get_rank() == 0:
    torch.distributed.distributed_c10d._get_default_store().set("ciuic/(1, 1)/0/1/decision", "null")
else:
    try:
        ciuic_progress.keep(model=torch.nn.Linear(2, 2))
    finally:
        open("went-on", "w")
torch.distributed.barrier()
"""


@pytest.mark.slow
def test_a_rank_of_a_real_run_stops_and_the_failure_says_why(harness):
    (harness.project / "train.py").write_text(OVERWRITES)
    run = harness.run(sys.executable, *TORCHRUN, "train.py")
    harness.supervise()
    failure = run.wait(lambda: run.history().failures, "a failure")[0].verdict
    assert "failed authentication" in failure.reason
    assert not (harness.project / "went-on").exists()


@pytest.mark.slow
@pytest.mark.parametrize("memory", ["true", "false"])
def test_two_nodes_resume_with_and_without_snapshots(harness, memory):
    harness.add("snapshot_loop.py")
    gate = harness.gate(13)
    settings = ["job.nodes=2", "job.launch=rank", f"checkpoint.memory={memory}"]
    run = harness.run(sys.executable, "train.py", settings=settings)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    gate.kill(rank=1)
    run.wait_for_end()
    assert run.history().at == (1, 2)
    assert (harness.project / "events").read_text().count("loss 9 ") == 1
