"""The server's part in a custom script's snapshots, through the client that the hook has."""

import os
from contextlib import closing

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.layout import RunDir, checkpoint_name
from ciuic.formats.protocol.memory import EARLY
from ciuic.messages import code_of
from ciuic_hook.shared.saves.ledger import Kind, newest
from ciuic_hook.shared.snapshots.client import Client
from ciuic_hook.shared.snapshots.names import original_path, stored_name, tag_of
from ciuic_hook.shared.snapshots.wire import SnapshotError
from tests.snapshots import Servers
from tests.waiting import wait_for


@pytest.fixture
def servers(tmp_path):
    with Servers(RunDir(path=tmp_path / "run"), 2, cpu_cores=0.01) as started:
        started.generation(1, members=["0"])
        yield started


def connect(servers, node="0"):
    return closing(Client.connect(servers.environment(node), 0))


def begin(client, training, step, path="weights"):
    name = checkpoint_name(step, 1, 1)
    (descriptor,) = client.begin(name, {stored_name(training, path): 4}, keep="").values()
    os.pwrite(descriptor, training.encode().ljust(4), 0)
    os.close(descriptor)


def commit(client, training, step, folder, **changes):
    facts = {"training": training, "framework": "trainer", "serial": 1, "tag": "", "anchor": str(folder)}
    facts |= {"inode": folder.stat().st_ino, "path": str(folder / f"checkpoint-{step}"), **changes}
    numbers = {"step": step, "attempt": 1, "generation": 1, "world_size": 1, "tokens": 0, "position": 0}
    client.commit_part(
        checkpoint_name(step, 1, 1), {"run": "", "skip_windows": [], "facts": facts, **numbers}
    )
    assert client.sealed(30)


@pytest.mark.parametrize(
    "path", ["", "optimizer.pt", "global_step12/a b+~.pt", "奖励/adapter.bin", "global_step/x"]
)
def test_a_stored_name_gives_its_path_back(path):
    assert original_path(stored_name("a0001-7", path), {"tag": tag_of({path: b""})}) == path


def test_the_next_training_is_replicated_to_a_spare_and_found_alone(servers, tmp_path):
    with connect(servers) as client:
        for training, step in (("one", 90), ("two", 3)):
            begin(client, training, step)
            commit(client, training, step, tmp_path)
        assert client.load["rest_s"] >= 100 * client.load["cpu_s"] * 0.999 > 0
    servers.kill("0")
    servers.generation(2)
    with connect(servers, "1") as client:
        assert "name" not in client.find_newest(training="one", newer_than=-1)
        assert client.find_newest(training="two", newer_than=-1)["manifest"]["step"] == 3


def test_two_trainings_at_once_never_commit_each_others_files(servers, tmp_path):
    with connect(servers) as first, connect(servers) as second:
        begin(first, "one", 5)
        begin(second, "two", 5)
        with pytest.raises(SnapshotError):
            commit(first, "one", 5, tmp_path)


def test_a_rollback_finds_no_snapshot(servers, tmp_path):
    with connect(servers) as client:
        begin(client, "one", 5)
        commit(client, "one", 5, tmp_path)
    servers.generation(2, members=["0"], flush_since=2)
    with connect(servers) as client:
        assert "name" not in client.find_newest(training="one", newer_than=-1)


def test_damage_is_found_while_the_workers_start(servers, tmp_path):
    with connect(servers) as client:
        begin(client, "one", 5)
        commit(client, "one", 5, tmp_path)
    servers.damage("0", "one+weights")
    servers.generation(2, members=["0"])
    servers._send("0", {"verify": 2})
    wait_for(lambda: "snapshot_server.file_damaged" in map(code_of, servers.notes["0"]))


@pytest.mark.parametrize(
    ("path", "changes", "words"), [("weights", {"inode": 0}, "not visible"), ("../../up", {}, "outside")]
)
def test_a_flush_writes_nothing_in_the_wrong_place(servers, tmp_path, path, changes, words):
    (out := tmp_path / "out").mkdir()
    with connect(servers) as client:
        begin(client, "one", 5, path)
        commit(client, "one", 5, out, **changes)
    servers.flush()
    assert words in servers.notes["0"][-1]
    assert not list(out.iterdir())


@pytest.mark.slow
def test_a_reader_sees_every_flush_between_two_saves(servers, tmp_path):
    (out := tmp_path / "out").mkdir()
    ledger = Ledger(servers.run)
    with connect(servers) as client:
        for step, order in ((5, f"{EARLY}1"), (6, f"{EARLY}2"), (7, "flush")):
            begin(client, "one", step)
            commit(client, "one", step, out, serial=62)
            servers.flush(order=order)
            assert newest(ledger.read(), Kind.SAVED).path == str(out / f"checkpoint-{step}")
