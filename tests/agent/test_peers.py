"""The summary of the peers: every agent learns of all others, for a cost that does not grow with their number."""

import errno
import os
from collections import Counter
from dataclasses import replace

import pytest

from ciuic.agent.peers import PATIENCE_S, PeerView
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat, encode
from ciuic.formats.protocol.peers import BATCH, SummaryFiles
from ciuic.states import AgentPhase
from ciuic.system import files

pytestmark = pytest.mark.quick


class Job:
    """Agents that take turns, once a second."""

    def __init__(self, folder, size):
        self.place, self.now, self.sequence = RunDir(path=folder).attempt(1), 0.0, 0
        self.place.beats.mkdir(parents=True)
        self.views = {f"n{number}": PeerView(self.place, 1, size) for number in range(size)}
        self.turn = ""

    def beat(self, step=1, **facts):
        self.sequence += 1
        for node, view in self.views.items():
            worker = WorkerHeartbeat(rank=0, local_rank=0, pid=7, step=step)
            beat = Heartbeat(
                node=node, attempt=1, generation=1, sequence=self.sequence, phase=AgentPhase.READY
            )
            beat = replace(beat, workers=(worker,), **facts)
            self.place.beat(node).write_bytes(encode(beat))
            view.announce(beat)

    def second(self):
        self.now += 1.0
        for self.turn, view in self.views.items():  # noqa: B020
            view.poll(self.now, urgent=True)
        self.turn = ""

    def settle(self, ready_for):
        """The seconds until every agent knows that all of them are ready."""
        began = self.now
        while not all(
            node in view.beats and view.beats[node].ready_for == ready_for
            for view in self.views.values()
            for node in self.views
        ):
            assert self.now < began + 30
            self.second()
        return self.now - began


def count_calls(job, monkeypatch):
    """Node → its calls that name a path."""
    calls = Counter()

    def counted(call):
        def wrapper(*arguments, **options):
            calls.update([job.turn] if job.turn else [])
            return call(*arguments, **options)

        return wrapper

    for name in ("open", "stat", "listdir", "scandir", "mkdir", "rmdir", "link", "unlink"):
        monkeypatch.setattr(os, name, counted(getattr(os, name)))
    return calls


@pytest.mark.parametrize("size", [2, 96])
def test_the_cost_of_a_start_of_training_and_of_a_recovery_is_the_same_at_any_size(
    tmp_path, monkeypatch, size
):
    job = Job(tmp_path, size)
    calls = count_calls(job, monkeypatch)
    for generation in (1, 2):
        job.beat(ready_for=generation)
        assert job.settle(generation) <= 2
        assert max(calls.values()) <= 30
        calls.clear()
        for step in range(2, 12):
            job.beat(step, ready_for=generation)
            job.second()
        assert max(calls.values()) <= 13, "one listing a second, and one search for markers"
        calls.clear()


@pytest.mark.parametrize("size", [2 * BATCH, 6 * BATCH])
def test_losing_the_agent_that_writes_the_summary_costs_seconds(tmp_path, monkeypatch, size):
    job = Job(tmp_path, size)
    assert SummaryFiles(job.place).claim()  # and then it loses power
    calls = count_calls(job, monkeypatch)
    job.beat(ready_for=1)
    assert job.settle(1) <= PATIENCE_S + 4
    assert max(calls.values()) <= 3 * BATCH, "nobody reads every heartbeat"
    assert sum(calls.values()) / len(calls) <= 30


def test_the_last_heartbeat_of_an_agent_that_has_exited_reaches_the_others(tmp_path):
    job = Job(tmp_path, 3)
    job.beat(ready_for=1)
    job.settle(1)
    last = replace(job.views.pop("n2").beats["n2"], sequence=99, done_code=75)
    job.place.beat("n2").write_bytes(encode(last))
    SummaryFiles(job.place).mark(last)
    for _ in range(20):
        job.second()
    assert [view.beats["n2"].done_code for view in job.views.values()] == [75, 75]


def test_a_damaged_summary_is_replaced(tmp_path):
    job = Job(tmp_path, 3)
    (job.place.path / "peers").mkdir()
    (job.place.path / "peers" / "4").write_bytes(b"\0" * 20)
    job.beat(ready_for=1)
    assert job.settle(1) <= 2


def test_on_a_full_disk_the_agents_read_heartbeats_instead(tmp_path, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    job = Job(tmp_path, 3)
    job.beat(ready_for=1)
    monkeypatch.setattr(os, "mkdir", full)
    monkeypatch.setattr(files, "create_file", full)
    for view in job.views.values():
        with pytest.raises(OSError, match="No space"):
            view.poll(1.0, urgent=True)
    assert job.settle(1) == 0
