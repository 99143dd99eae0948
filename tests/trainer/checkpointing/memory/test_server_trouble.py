"""A snapshot server that is frozen or dies costs neither the job nor its steps."""

import contextlib
import time
from types import SimpleNamespace

import pytest
import torch

from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.formats.checkpoints.manifest import Bounds, Manifest
from ciuic.formats.layout import RunDir
from ciuic.trainer.checkpointing.memory import reader
from ciuic.trainer.checkpointing.memory.snapshots import EngineSnapshots
from ciuic.trainer.runtime.channel import Channel
from ciuic.trainer.runtime.shared_reads import SharedReads
from ciuic.trainer.step import StepRequests
from ciuic_hook.shared.snapshots import client, reading
from ciuic_progress import NullPage
from tests.snapshots import Servers
from tests.waiting import freeze

MANIFEST = Manifest(run="run", step=1, attempt=1, generation=1, world_size=1, tokens=0, position=0, shards=())


@pytest.fixture
def taken(tmp_path, monkeypatch):
    """One rank on node 0 has taken a snapshot, which is replicated to node 1."""
    marks = []
    with Servers(RunDir(path=tmp_path / "run"), 2) as servers:
        servers.generation(1)
        for name, value in servers.environment("0").items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(
            "ciuic.trainer.checkpointing.memory.snapshots._remember_structure", lambda _: None
        )
        monkeypatch.setattr("ciuic.trainer.checkpointing.memory.snapshots.on_its_own", contextlib.nullcontext)
        engine = SimpleNamespace(module=torch.nn.Identity(), checkpoint_engine=None)
        engine.zero_optimization_stage = lambda: 0
        engine.save_checkpoint = lambda *_, **__: None
        ranks = SimpleNamespace(rank=0, device=torch.device("cpu"))
        snapshots = EngineSnapshots(
            Checkpoint(memory_interval_steps=1), engine, ranks, SimpleNamespace(enter=marks.append)
        )
        assert snapshots.due(snapshots.before_update(StepRequests()))
        snapshots.take(MANIFEST, lambda: {"file.pt": torch.arange(5)}, sound=True)
        assert snapshots.before_update(StepRequests()) == StepRequests()
        marks.clear()
        yield servers, snapshots, marks
        snapshots._suspend("the test is over")


def test_waiting_for_a_frozen_server_is_bounded_and_is_no_hang(taken, monkeypatch):
    servers, snapshots, marks = taken
    monkeypatch.setattr(client, "SILENCE_S", 1.0)
    freeze(servers.pid("0"))
    assert snapshots.before_update(StepRequests(stop=True)) == StepRequests(stop=True, no_snapshot=True)
    assert not marks  # a save before the job ends does not wait
    assert snapshots.before_update(StepRequests()) == StepRequests(no_snapshot=True, snapshot_missed=True)
    assert len(marks) >= 3
    marks.clear()
    two_s_later = time.monotonic() + 2
    clock = SimpleNamespace(monotonic=lambda: two_s_later, perf_counter=time.perf_counter)
    monkeypatch.setattr("ciuic_hook.shared.snapshots.writer.time", clock)
    assert snapshots.before_update(StepRequests()).no_snapshot  # it is not asked again so soon


def test_a_server_that_dies_during_the_restore_is_asked_again(taken, monkeypatch):
    servers, _, _ = taken
    servers.generation(2)
    monkeypatch.setenv("CIUIC_GENERATION", "2")
    worker = SimpleNamespace(generation=2, rank=0, bounds=Bounds(), skip_windows=())
    found = reader.find_snapshot(worker, SharedReads(Channel(0, 1), NullPage())).found
    assert set(found.holders["file.pt"]) == {"0", "1"}
    servers.kill("0")
    restarts = [lambda: servers.start("0")]
    sleep = time.sleep
    monkeypatch.setattr(
        reading, "time", SimpleNamespace(sleep=lambda s: restarts.pop()() if restarts else sleep(s))
    )
    with reader.opened(found, 0, lambda: None) as files:
        assert files.load("file.pt").equal(torch.arange(5))
