"""Snapshots that are prepared and copied beside the training, and give their memory back. The server is real."""

import io
import os
import re
import signal
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from ciuic.formats.checkpoints.manifest import Bounds, Manifest
from ciuic.formats.layout import RunDir, checkpoint_name
from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.records import encode_manifest
from ciuic.messages import code_of
from ciuic_hook.shared.snapshots import arena, transfer, writer
from ciuic_hook.shared.snapshots.arena import Arena
from ciuic_hook.shared.snapshots.buffers import Buffers
from ciuic_hook.shared.snapshots.names import LARGE
from ciuic_hook.shared.training.agreement import Votes
from ciuic_progress import NullPage
from tests.snapshots import Servers
from tests.waiting import freeze, wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(120)]
MANIFEST = Manifest(run="r", step=1, attempt=1, generation=1, world_size=1, tokens=0, position=0, shards=())


class Loop:
    """Every value of its state is the number of its steps."""

    def __init__(self, servers, interval=1):
        self.servers, self.steps, self.options = servers, 0, {}
        self.state = {name: torch.zeros(LARGE // 8) for name in ("weight", "moment", "buffer")}
        self.writer = writer.SnapshotWriter(
            0, torch.device("cpu"), NullPage(), interval=interval, environment=servers.environment("0")
        )

    def step(self, seconds=0.1):
        votes = self.writer.before_update(Votes())
        self.steps += 1
        for tensor in self.state.values():
            tensor.fill_(self.steps)
        self.writer.pace.stepped(seconds)
        if due := self.writer.due(votes):
            state = writer.State(
                encode_manifest(replace(MANIFEST, step=self.steps)),
                {"state.pt": self.state},
                early_files=["state.pt"],
                stable={self.state[name].data_ptr() for name in ("weight", "moment")},
                **self.options,
            )
            self.writer.store(
                checkpoint_name(self.steps, 1, 1), lambda: state, started=writer.time.perf_counter()
            )
        return due

    def newest(self):
        """The step that a restart finds, whose values must all be that step's."""
        self.writer.close()
        self.servers.generation(2)
        client = SnapshotClient.connect(self.servers.environment("0"), 0)
        found = client.find(bounds=Bounds(), skip_windows=(), newer_than=-1).found
        with open(client.open(found, "state.pt"), "rb") as file:
            state = torch.load(io.BytesIO(file.read()))
        client.close()
        assert [bool((item == found.manifest.step).all()) for item in state.values()] == [True] * 3
        return found.manifest.step


@pytest.fixture
def servers(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "has_free_core", lambda _: True)
    with Servers(RunDir(path=tmp_path / "run"), background=False) as started:
        started.generation(1)
        yield started


@pytest.fixture
def loop(servers):
    """It has taken two snapshots."""
    made = Loop(servers)
    assert [made.step(), made.step()] == [True, True]
    made.writer.finish_copy()
    yield made
    made.writer.close()


def held(monkeypatch, owner, name):
    """The method waits until the returned event is set."""
    gate, original = threading.Event(), getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: gate.wait() and original(*args))
    return gate


def mappings():
    """The flags of each mapped snapshot file."""
    return re.findall(
        r"(?s)memfd:ciuic-snapshot:state.pt.*?VmFlags:([^\n]*)", Path("/proc/self/smaps").read_text()
    )


def test_training_goes_on_while_buffers_are_prepared_and_then_uses_them(servers, monkeypatch):
    gate, loop = held(monkeypatch, Arena, "_touch"), Loop(servers, interval=2)
    assert [loop.step() for _ in range(5)] == [False, True, False, False, False]
    wait_for(lambda: servers.report("0").held_bytes)
    prepared = [path.stat().st_ino for path in servers.files("0")]
    gate.set()
    wait_for(loop.step)
    assert [path.stat().st_ino for path in servers.files("0")] == prepared
    assert loop.newest() == loop.steps


@pytest.mark.parametrize("steps", [1, 2, 3])
def test_an_interval_of_one_leaves_out_no_step_for_slow_buffers(servers, monkeypatch, steps):
    monkeypatch.setattr(writer, "_BUFFERS_WAIT_S", 0)
    loop = Loop(servers)
    assert all(loop.step() for _ in range(steps))
    assert loop.newest() == steps


def test_the_slow_steps_beside_the_first_buffers_put_the_next_snapshot_off(servers, monkeypatch):
    monkeypatch.setattr(Buffers, "take_seconds", lambda _: 100.0)
    gate, loop = held(monkeypatch, Arena, "_touch"), Loop(servers, interval=0)
    for _ in range(5):
        loop.writer.pace.stepped(0.1)
    wait_for(loop.step)
    assert not any(loop.step(1.1) for _ in range(3))
    gate.set()
    wait_for(lambda: (loop.step(), loop.writer.pace.cost_s)[1])
    assert not any(loop.step() for _ in range(100))
    assert loop.writer.pace.cost_s >= 3.0 - 1e-6
    assert loop.newest() > 4


def test_two_saves_in_a_row_free_the_memory_until_a_snapshot_is_demanded(servers):
    loop = Loop(servers, interval=0)
    wait_for(lambda: (loop.step(1e-3), loop.writer.pace.cost_s)[1])
    for mapped in (True, False):
        loop.writer.pace.saved(0)
        assert (loop.step(1e-3), bool(mappings())) == (False, mapped)
    wait_for(lambda: not servers.report("0").held_bytes)
    loop.writer.pace.demanded = True
    assert loop.step()
    assert loop.newest() == loop.steps


def test_training_does_not_wait_for_the_server_to_start(servers, caplog):
    freeze(servers.pid("0"))
    loop = Loop(servers, interval=0)
    assert not any(loop.step() for _ in range(3))
    os.kill(servers.pid("0"), signal.SIGCONT)
    wait_for(lambda: (loop.step(), servers.report("0").step > 0)[1])
    assert loop.newest() > 3
    assert "no snapshots" not in caplog.text


def test_the_pass_runs_beside_the_copy_and_the_optimizer_waits(loop, monkeypatch):
    gate = held(monkeypatch, transfer._Part, "complete")
    loop.step()
    loop.state["buffer"].add_(1)
    wait = loop.writer._transfer._read.wait
    monkeypatch.setattr(loop.writer._transfer._read, "wait", lambda: gate.set() or wait())
    loop.writer.finish_copy(wholly=False)
    assert gate.is_set()
    loop.state["weight"].add_(1)
    assert loop.newest() == 3


WRITES = {
    "one weight through data": lambda state: state["weight"].data[12345:12346].add_(1),
    "all weights through data": lambda state: state["weight"].data.mul_(2),
    "all moments through data": lambda state: state["moment"].data.mul_(2),
    "one moment through numpy": lambda state: state["moment"].numpy()[12345:12346].fill(0),
    "a row of moments halved": lambda state: state["moment"].data[1024:2048].mul_(0.5),
    "a column of weights halved": lambda state: state["weight"].data[1::1024].mul_(0.5),
    "a row of weights negated": lambda state: state["weight"].data[64:128].neg_(),
    "one moment": lambda state: state["moment"][12345:12346].add_(1),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("again", [False, True])
def test_a_write_during_the_copy_voids_it_and_later_copies_block(loop, monkeypatch, caplog, write, again):
    gate = held(monkeypatch, transfer._Part, "complete")
    loop.step()
    WRITES[write](loop.state)
    gate.set()
    loop.writer.finish_copy()
    gate.clear()
    if again:
        loop.step()
        WRITES[write](loop.state)
    assert loop.newest() == (4 if again else 2)
    assert caplog.text.count("training now waits") == 1


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize(("start", "length"), [(0, 0), (0, 1), (0, 9000), (1, 9000), (0, 9001)])
def test_checksums_cover_the_ends_of_any_tensor(dtype, start, length):
    def intact(index):
        source = torch.ones(start + length, dtype=dtype)[start:]
        part = transfer._Part(source.device, [(torch.empty_like(source), source)])
        source.data[index] = 0
        part.complete(iter)
        return part.is_intact(iter)

    assert [intact(index) for index in (slice(0), slice(1), slice(-1, None))] == [
        True,
        not length,
        not length,
    ]


def test_a_refused_snapshot_does_not_displace_the_last_good_one(loop):
    loop.options = {"sound": lambda: False}
    assert all(loop.step() for _ in range(3))
    assert loop.newest() == 2


def test_snapshots_stay_out_of_core_files(loop):
    assert ["dd" in flags.split() for flags in mappings()] == [True, True]


def test_a_rank_gives_its_memory_back_without_another_step(loop, servers):
    """The server frees the pages even where they stay mapped, as in a loader's forked worker."""
    files = [os.open(path, os.O_PATH) for path in servers.files("0")]
    assert all(os.fstat(file).st_blocks for file in files)
    assert mappings()
    client = SnapshotClient.connect(servers.environment("0"), 0)
    client.switch_off("no memory")
    client.close()
    wait_for(lambda: not mappings())
    assert [os.fstat(file).st_blocks <= 8 for file in files] == [True, True]
    assert not any(map(os.close, files))


@pytest.mark.parametrize("stage", ["complete", "is_intact"])
def test_a_copy_does_not_allocate_memory_again_that_the_server_has_freed(loop, servers, monkeypatch, stage):
    files = [os.open(path, os.O_PATH) for path in servers.files("0")]
    reached, gate, original = threading.Event(), threading.Event(), getattr(transfer._Part, stage)
    monkeypatch.setattr(
        transfer._Part, stage, lambda *args: reached.set() or (gate.wait() and original(*args))
    )
    loop.step()
    reached.wait()
    client = SnapshotClient.connect(servers.environment("0"), 0)
    client.switch_off("no memory")
    client.close()
    wait_for(lambda: all(os.fstat(file).st_blocks <= 8 for file in files))
    gate.set()
    wait_for(lambda: not mappings())
    assert [os.fstat(file).st_blocks <= 8 for file in files] == [True, True]
    assert not loop.writer._transfer.blocking
    assert not any(map(os.close, files))


def test_copies_that_are_split_into_pieces_arrive_whole(servers, monkeypatch):
    for module in (arena, transfer):
        monkeypatch.setattr(module, "PIECE", 1 << 20)
    loop = Loop(servers)
    assert all(loop.step() for _ in range(3))
    assert loop.newest() == 3


def test_after_an_oom_that_snapshots_may_have_caused_the_state_is_not_read(servers):
    servers.generation(2, after_oom=True)
    loop = Loop(servers)
    assert not any(loop.step() for _ in range(3))
    assert code_of(wait_for(lambda: servers.report("0").reason)) == "snapshot_server.after_oom"
    loop.writer.close()


def test_room_is_kept_for_the_programs_own_save(servers):
    loop = Loop(servers)
    loop.options = {"reserve": lambda _: 1 << 50}
    loop.step()
    assert code_of(wait_for(lambda: servers.report("0").reason)) == "snapshot_server.no_room"
    loop.writer.close()
