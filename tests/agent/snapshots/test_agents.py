"""Real agents with their snapshot servers."""

import os
import signal
from pathlib import Path

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.formats.protocol.control import Order, OrderKind
from ciuic.formats.snapshots.report import Mode, snapshot_report
from ciuic.states import AgentPhase, ControlPhase
from ciuic.system.process_tree import descendants, read_table
from tests.snapshots import memory_files
from tests.trials import alive, config_of
from tests.waiting import wait_for

INSTEAD_OF_THE_TRAINER = f"""
import sys
if "ciuic.trainer.preload" in sys.orig_argv:
    sys.path.append({str(Path(__file__).parents[3])!r})
    from tests.agent.snapshots import program
    sys.modules["ciuic.trainer.preload"] = sys.modules["ciuic.trainer.main"] = program
"""


@pytest.fixture
def sealed(start, tmp_path, corpus):
    """Starts a run whose ranks have sealed step 10."""
    (tmp_path / "sitecustomize.py").write_text(INSTEAD_OF_THE_TRAINER)

    def begin(nodes, spares=0, **tables):
        job = {"nodes": nodes, "spare_nodes": spares, "environment": {"PYTHONPATH": str(tmp_path)}}
        trial = start(
            config_of(command=[], job=job, data={"path": str(corpus)}, node={"preflight": False}, **tables)
        )
        logged(trial, *(f"rank {rank} sealed step 10" for rank in range(nodes)))
        return trial

    return begin


def logged(trial, *texts):
    wait_for(lambda: all(text in trial.log() for text in texts), what=trial.log)


def server_of(trial, node) -> int:
    for process in descendants(read_table(), [trial.beat(node).pid]):
        if process.alive and b"snapshots.server" in Path(f"/proc/{process.pid}/cmdline").read_bytes():
            return process.pid
    return 0


def steps_on_disk(trial) -> list[int]:
    found = [manifest.examine(path, deep=True) for path in manifest.directories(trial.run)]
    assert all(checkpoint.valid for checkpoint in found)
    return [checkpoint.step for checkpoint in found]


def crash(trial, rank, node):
    os.kill(wait_for(lambda: trial.worker(rank)).pid, signal.SIGKILL)
    wait_for(lambda: trial.beat(node).phase is AgentPhase.WAITING)


def test_snapshots_outlive_workers_servers_and_a_node_and_are_flushed_on_order(sealed):
    trial = sealed(2, spares=1)
    first, second = trial.members()
    (spare,) = {"0", "1", "2"} - {first, second}
    wait_for(lambda: (report := snapshot_report(trial.beat(second))) and report.step == 10)
    os.kill(server_of(trial, first), signal.SIGTERM)  # as Slurm sends to every process of a step
    trial.in_place(2, (first, second))
    logged(
        trial,
        "rank 1 resumed from step-000000010-a0001-g0001 (memory)",
        "0 sealed step 20",
        "1 sealed step 20",
    )

    server = server_of(trial, second)
    assert memory_files(server)
    os.kill(trial.beat(second).pid, signal.SIGKILL)
    wait_for(lambda: not alive(server), what="the end of the server with its agent")
    trial.in_place(3, (first, spare))
    logged(
        trial, "rank 1 resumed from step-000000020-a0001-g0002 (peer)", "0 sealed step 30", "1 sealed step 30"
    )

    os.kill(server_of(trial, first), signal.SIGKILL)
    logged(trial, "the snapshot server has ended", "snapshots are fully on again")
    wait_for(lambda: snapshot_report(trial.beat(first)).mode is Mode.ON)
    trial.order(ControlPhase.GO, orders=(Order(id="flush", kind=OrderKind.FLUSH),))
    wait_for(lambda: all("flush" in trial.beat(node).orders_done for node in (first, spare)), what=trial.log)
    assert steps_on_disk(trial) == [30]


@pytest.mark.slow
def test_unattended_agents_flush_for_a_lost_node_before_they_leave(sealed):
    trial = sealed(2, supervisor={"orphan_s": 25.0})
    os.kill(trial.beat("0").pid, signal.SIGKILL)
    os.kill(wait_for(lambda: trial.worker(1)).pid, signal.SIGKILL)
    wait_for(lambda: trial.beat("1").done_code == 1, what=trial.log)
    assert steps_on_disk(trial) == [10]


def test_the_time_limit_between_generations_flushes(sealed):
    trial = sealed(1)
    trial.order(ControlPhase.PREPARE, generation=2, members=("0",))
    wait_for(lambda: trial.beat("0").ready_for == 2)
    os.kill(trial.beat("0").pid, signal.SIGUSR1)
    assert trial.end().exit == "75"
    assert steps_on_disk(trial) == [10]


@pytest.mark.slow
def test_a_cancel_does_not_flush(sealed):
    trial = sealed(1)
    server = server_of(trial, "0")
    crash(trial, 0, "0")
    trial.queue.cancel(trial.job, force=False)
    assert trial.end().exit == "143"
    assert (steps_on_disk(trial), alive(server)) == ([], False)


def test_a_custom_script_has_no_server_and_a_flush_order_is_done_at_once(start):
    trial = start(config_of(run={"steps": 5000}))
    pid = trial.at_step(0, 1).pid
    trial.order(ControlPhase.PREPARE, orders=(Order(id="flush", kind=OrderKind.FLUSH),))
    wait_for(lambda: "flush" in trial.beat("0").orders_done)
    assert (server_of(trial, "0"), snapshot_report(trial.beat("0"))) == (0, None)
    assert b"CIUIC_SNAPSHOT" not in Path(f"/proc/{pid}/environ").read_bytes()
