"""Bandwidth of collectives and sample reads, by the commands that people type."""

import os
import subprocess
import sys
from itertools import chain, repeat
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from ciuic.cli.launch.bench import app
from ciuic.cli.launch.launch_ranks import RanksError, as_task, reachable, run
from ciuic.formats.data import staged
from ciuic.node.stage import Stager
from ciuic.replicas.data_sources import FolderSource
from ciuic.trainer.data.preparation.settings import Recipe
from tests.corpus import prepare
from tests.supervisor.schemas import check


@pytest.fixture
def rows():
    told = CliRunner().invoke(app, ["comm", "--sizes", "8M,64K", "--seconds", "0.1", "--json"])
    assert told.exit_code == 0, told.output
    found = check("bench-comm", told.stdout)
    return {(row["collective"], row["bytes"]): row for row in found["rows"]}


@pytest.mark.train
def test_bench_comm_reports_consistent_bandwidths(rows):
    assert len(rows) == 8
    for (name, size), row in rows.items():
        assert row["algorithm_bytes_per_s"] == pytest.approx(size / row["seconds"])
        factor = 1.0 if name == "all-reduce" else 0.5  # 2(n-1)/n and (n-1)/n of two ranks
        assert row["bus_bytes_per_s"] == pytest.approx(factor * row["algorithm_bytes_per_s"])
        assert row["fastest_rank_s"] <= row["seconds"] <= row["slowest_rank_s"]


def test_bench_comm_times_the_collective_and_neither_its_enqueue_nor_its_warm_up(monkeypatch):
    """On a simulated device, a call only joins a queue; the first takes 100 s to run and each later one 2 s."""
    from ciuic.trainer.measure import collectives

    durations, queue, finished = chain([100.0], repeat(2.0)), [], []

    def settle(device):
        finished.extend(queue)
        queue.clear()

    ranks = SimpleNamespace(all_reduce=lambda data: queue.append(next(durations)), barrier=lambda: None)
    monkeypatch.setattr(collectives, "dist", ranks)
    monkeypatch.setattr(collectives, "settle", settle)
    monkeypatch.setattr(collectives, "gathered", lambda value, world: [value] * world)
    monkeypatch.setattr(collectives, "time", SimpleNamespace(perf_counter=lambda: sum(finished)))
    row = collectives.measure("all-reduce", 64, 2, "cpu", seconds=10)
    assert (row["calls"], row["seconds"], row["algorithm_bytes_per_s"]) == (5, 2.0, 32.0)


@pytest.mark.train
def test_bench_pairs_says_what_it_found_of_the_nodes():
    told = CliRunner().invoke(app, ["pairs", "--json"])
    found = check("bench-pairs", told.stdout)
    assert len(found["nodes"]) == 2, told.output
    assert told.exit_code == bool(found["bad"] or found["doubtful"])


@pytest.mark.train
@pytest.mark.slow
def test_bench_pairs_on_one_machine_says_that_nothing_was_compared():
    assert "nothing was compared" in CliRunner().invoke(app, ["pairs"]).output


@pytest.mark.train
@pytest.mark.slow
def test_a_rank_that_fails_is_told():
    with pytest.raises(RanksError, match=r"rank [01] ended with 1"):
        run(
            "ciuic.trainer.measure.collectives",
            ["no-such-backend", "1", "all-reduce", "64"],
            ranks=2,
            limit_s=120,
        )


def run_shell_ranks(monkeypatch, *scripts, limit_s=20):
    """Each rank runs one of the scripts."""
    commands = (["sh", "-c", script] for script in scripts)
    monkeypatch.setattr("ciuic.cli.launch.launch_ranks.module_command", lambda *_: next(commands))
    return run("unused", [], ranks=len(scripts), limit_s=limit_s)


def test_a_rank_that_writes_more_than_a_pipe_holds_is_not_blocked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    waiting = "until [ -e written ]; do sleep 0.01; done; echo result"
    assert run_shell_ranks(monkeypatch, waiting, "seq 100000; seq 100000 >&2; touch written") == "result"


def test_a_rank_that_dies_ends_the_ranks_that_wait_for_it(monkeypatch):
    with pytest.raises(RanksError, match="rank 1 ended with 3: no GPU"):
        run_shell_ranks(monkeypatch, "exec sleep 600", "echo no GPU >&2; exit 3")


def test_ranks_that_hang_are_ended_at_the_limit(monkeypatch):
    with pytest.raises(RanksError, match="no end within"):
        run_shell_ranks(monkeypatch, "true", "exec sleep 600", limit_s=0.1)


def test_what_a_task_of_srun_is(monkeypatch):
    assert as_task({}) is None
    assert as_task({"SLURM_PROCID": "0", "SLURM_NTASKS": "1", "SLURM_JOB_NODELIST": "n1"}) is None
    step = {
        "SLURM_PROCID": "5",
        "SLURM_NTASKS": "8",
        "SLURM_LOCALID": "1",
        "SLURM_STEP_NODELIST": "n[3-6]",
        "SLURM_JOB_ID": "17",
    }
    monkeypatch.setattr("ciuic.cli.launch.launch_ranks.reachable", lambda node: node)
    assert as_task(step) == {
        "RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1", "MASTER_ADDR": "n3", "MASTER_PORT": "29417",
    }  # fmt: skip
    assert as_task({"RANK": "0", "WORLD_SIZE": "2"}) == {}


def test_rank_0s_node_is_reached_by_the_address_that_slurm_has(tmp_path, monkeypatch):
    assert reachable("localhost") == "localhost"
    tool = tmp_path / "scontrol"
    tool.write_text(
        '#!/bin/sh\ncase "$*" in *" nx "*) echo "NodeName=nx Arch=x NodeAddr=10.0.0.7 NodeHostName=vm";; esac\n'
    )
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    unknown = "no-such-node.invalid"
    monkeypatch.setattr("socket.getaddrinfo", refuse)
    assert reachable("nx") == "10.0.0.7"
    with pytest.raises(RanksError, match=f"no address of {unknown}.*set MASTER_ADDR"):
        reachable(unknown)


def refuse(*_):
    raise OSError("nobody knows")


def test_bench_read_compares_source_and_copies(tmp_path):
    (tmp_path / "texts").mkdir()
    for name in "abc":
        (tmp_path / "texts" / f"{name}.txt").write_text(f"{name} text\n" * 3000)
    data, stage = tmp_path / "data", tmp_path / "nvme"
    prepare([tmp_path / "texts"], data, Recipe(vocab_size=0, validation_share=0.3, shard_tokens=5000))
    stage.mkdir()
    assert Stager(source=FolderSource(data), stage=stage, order=staged.shards_of).turn().complete
    line = ["read", str(data), "--stage", str(stage), "--length", "64", "--samples", "50", "--json"]
    told = CliRunner().invoke(app, line)
    assert told.exit_code == 0, told.output
    found = check("bench-read", told.stdout)
    assert found["staged_share"] == 1.0
    for place in ("source", "staged"):
        assert 0 < found[place]["p50_s"] <= found[place]["p99_s"] <= found[place]["max_s"]
    (tmp_path / "empty").mkdir()
    told = CliRunner().invoke(app, ["read", str(data), "--stage", str(tmp_path / "empty"), "--samples", "9"])
    assert told.exit_code == 1
    assert "no copy of this data is there" in told.output
    assert "staged: p50" not in told.output
    told = CliRunner().invoke(app, ["read", str(tmp_path / "none")])
    assert told.exit_code == 1


def test_reading_samples_needs_no_torch():
    program = "import sys, ciuic.trainer.measure.reads; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-P", "-c", program], check=False).returncode == 0
