"""Taking snapshots on real servers, and finding them again after ranks and nodes are lost."""

import ctypes
import mmap
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.agent.snapshots.store import Store
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.client import SnapshotClient
from ciuic.formats.snapshots.records import Part, Search, Tier
from ciuic.formats.snapshots.report import Mode
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.messages import code_of
from ciuic.system import files
from ciuic_hook.shared.snapshots import client as client_module
from tests.agent.snapshots.ranks import content, file_of, fill, manifest_of, mark, read
from tests.waiting import freeze, wait_for


def test_a_kill_in_mid_snapshot_leaves_the_previous_one(nodes, generation):
    servers = nodes(2)
    first = generation(servers, 1, per_node=2)
    assert first.find() == Search()
    first.take(1, 2, 3, facts={"loss": 1.5})
    for rank in (0, 1, 2):
        first.write(4, rank)
    fill(first.begin(4, 3), b"torn")
    first.close()
    second = generation(servers, 2, per_node=2)
    search = second.resume()
    assert (search.found.tier, search.problem) == (Tier.MEMORY, "")
    assert search.found.manifest == manifest_of(3, 1, 4, facts={"loss": 1.5})
    assert second.find(newer_than=3) == second.find(windows=[(2, 9)]) == Search()
    assert second.find(windows=[(3, 9)]).found.name == search.found.name  # it has not read those samples
    second.write(4, 0)
    assert generation(servers, 3, per_node=2).resume().found.name == search.found.name
    files.create_json(servers.run.attempt(1).resume(3), {"step": 2})
    assert generation(servers, 4, per_node=2).find().found is None


def test_a_commit_counts_without_waiting_for_the_seal(nodes, generation):
    servers = nodes(1)
    generation(servers, 1, size=30_000_000).write(1, 0)
    second = generation(servers, 2, size=30_000_000)
    assert second.resume().found.manifest.step == 1
    assert not servers.run.attempt(1).snapshot_servers.exists()
    assert not servers.run.snapshot_key.exists()


def test_buffers_are_reused_except_those_that_are_open(nodes, generation):
    servers = nodes(2)
    first = generation(servers, 1)
    first.take(1, 2)
    inodes = {path.stat().st_ino for path in servers.files("0")}
    first.take(3, 4, 5)
    assert len(inodes) == 4
    assert {path.stat().st_ino for path in servers.files("0")} == inodes
    second = generation(servers, 2, ("1", "0"))
    found = second.resume().found
    with os.fdopen(second.clients[1].open(found, file_of(1)), "rb") as opened:
        second.take(6, 7, 8, 9)
        assert opened.read() == content(5, 1)
    assert len(servers.files("0")) == len(servers.files("1")) == 4


@pytest.mark.parametrize("members", [("0", "1"), ("0", "2")], ids=["own", "fetched"])
def test_a_restored_buffer_is_reused(nodes, generation, members):
    servers = nodes(3)
    generation(servers, 1, ("0", "1")).take(1, 2)
    second = generation(servers, 2, members)
    with os.fdopen(second.clients[1].open(second.resume().found, file_of(1)), "rb") as opened:
        restored = os.fstat(opened.fileno()).st_ino
    second.take(3)
    with os.fdopen(second.begin(4, 1), "rb") as written:
        assert os.fstat(written.fileno()).st_ino == restored


def test_a_restored_buffer_is_not_reused_while_it_is_mapped_without_a_descriptor(nodes, generation):
    servers = nodes(1)
    generation(servers, 1).take(1, 2)
    second = generation(servers, 2)
    descriptor = second.clients[0].open(second.resume().found, file_of(0))
    libc, size = ctypes.CDLL(None), ctypes.c_size_t(second.size)
    libc.mmap.restype = ctypes.c_void_p
    with open(f"/proc/self/fd/{descriptor}", "rb") as file:  # as torch does; Python's mmap keeps a descriptor
        address = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), ctypes.c_long(0))
    os.close(descriptor)
    second.take(3, 4, 5)
    assert ctypes.string_at(address, second.size) == content(2, 0)
    libc.munmap(ctypes.c_void_p(address), size)


@pytest.mark.parametrize("reading", [False, True])
def test_a_buffer_is_not_reused_while_the_server_reads_it(reading):
    store, old, new = Store(), checkpoint_name(1, 1, 1), checkpoint_name(2, 1, 1)
    part = Part(name=old, rank=0, node="0", files=("file",), manifest=manifest_of(1, 1, 1))
    store.complete(part, store.reserve(old, 0, {"file": 1}, keep="", replica=False))
    copy = store.lend(old, "file")
    buffer, copy.busy = copy.buffer, False
    if not reading:
        del copy
    assert (store.reserve(new, 0, {"file": 1}, keep="", replica=False)["file"].buffer is buffer) != reading


def test_ranks_shift_onto_replicas_and_the_spare_fetches_its_part(nodes, generation):
    servers = nodes(5)
    generation(servers, 1, ("0", "1", "2", "3"), size=9_000_000).take(1, 2)
    servers.kill("1")
    second = generation(servers, 2, ("0", "2", "3", "4"), size=9_000_000)
    search = second.resume()
    assert (search.found.manifest.step, search.found.tier, search.problem) == (2, Tier.PEER, "")
    assert [search.found.holders[file_of(rank)][0] for rank in range(3)] == ["0", "2", "3"]
    second.take(3)
    assert {servers.report(node).mode for node in servers.plan.members} == {Mode.ON}


def test_a_single_member_replicates_to_the_spare(nodes, generation):
    servers = nodes(2)
    generation(servers, 1, ("0",)).take(1, 2)
    servers.kill("0")
    assert generation(servers, 2, ("1",)).resume().found.tier is Tier.PEER


def test_nodes_that_stand_by_are_asked_and_a_file_is_fetched_once_per_node(nodes, generation):
    servers = nodes(5, replicate=False)
    generation(servers, 1, ("0",), size=9_000_000).take(1)
    second = generation(servers, 2, ("1", "2", "3", "4"), per_node=2)
    found = second.find().found
    with ThreadPoolExecutor(8) as threads:
        copies = set(threads.map(lambda client: read(client, found, file_of(0)), second.clients))
    assert copies == {content(1, 0, 9_000_000)}
    assert [len(servers.files(node)) for node in servers.nodes] == [1] * 5


def test_damage_falls_back_to_the_replica_then_to_an_older_snapshot_then_to_nothing(nodes, generation):
    servers = nodes(2)
    generation(servers, 1).take(1, 2)
    for number, (damaged, step) in enumerate([(["1"], 2), (["0", "1"], 1)], start=2):
        for node in damaged:
            servers.damage(node, file_of(1), mark(2, 1))
        search = generation(servers, number).resume()
        assert (search.found.manifest.step, code_of(search.problem)) == (step, "snapshot_server.damaged")
        assert search.found.tier is (Tier.PEER if step == 2 else Tier.MEMORY)
    assert search.problem.args == {"step": 2, "ranks": "1", "nodes": "0, 1"}
    for node in servers.nodes:
        servers.damage(node, file_of(0), mark(1, 0))
    search = generation(servers, 4).find()
    assert search.found is None
    assert "step 1 for ranks 0 is damaged" in search.problem


def test_open_never_hands_out_a_damaged_copy(nodes, generation):
    servers = nodes(3)
    generation(servers, 1).take(1)
    servers.damage("1", file_of(0))
    second = generation(servers, 2)
    found = second.find().found
    assert read(second.clients[1], found, file_of(0)) == content(1, 0)
    servers.damage("1", file_of(1))
    servers.damage("2", file_of(1))
    with pytest.raises(SnapshotError, match="no intact copy of rank_1"):
        second.clients[0].open(found, file_of(1))


def test_the_loss_of_both_copies_names_the_ranks(nodes, generation):
    servers = nodes(4)
    generation(servers, 1).take(1, 2)
    servers.kill("1")
    servers.kill("2")
    search = generation(servers, 2).find()
    assert search == Search(
        problem="no node has the snapshot of step 2 for ranks 1 (no answer from nodes 1, 2)"
    )


def test_a_restarted_server_reports_the_loss_and_serves_again(nodes, generation):
    servers = nodes(1)
    first = generation(servers, 1)
    first.take(1)
    wait_for(servers.run.attempt(1).snapshot_taken(1).exists)
    servers.kill("0")
    with pytest.raises(SnapshotError):
        first.take(2)
    servers.start("0")
    with pytest.raises(SnapshotError, match="may have been restarted"):
        first.clients[0].sealed(0)
    second = generation(servers, 2)
    assert code_of(second.find().problem) == "snapshot_server.lost"
    assert generation(servers, 3).find() == Search()


def test_a_frozen_server_is_waited_for_only_once(nodes, generation, monkeypatch):
    servers = nodes(1)
    first = generation(servers, 1)
    servers.report("0")
    monkeypatch.setattr(client_module, "SILENCE_S", 0.2)
    freeze(servers.pid("0"))
    with pytest.raises(SnapshotError, match="has not answered"):
        first.take(1)
    os.kill(servers.pid("0"), signal.SIGCONT)
    with pytest.raises(SnapshotError, match="has not answered"):
        first.take(1)


def test_many_files_and_invalid_requests(nodes, generation):
    servers = nodes(2)
    old = generation(servers, 1)
    ranks = generation(servers, 2)
    client, name = ranks.clients[0], checkpoint_name(1, 1, 2)
    assert SnapshotClient.connect({}, 0) is None
    with pytest.raises(SnapshotError, match="generation 1 is not the current"):
        old.take(1)
    for file in ("../x", "a/b", ".hidden", "", "MANIFEST.json", "x\n"):
        with pytest.raises(SnapshotError, match="invalid name"):
            client.begin(name, {file: 1}, keep="")
    with pytest.raises(SnapshotError, match="does not know"):
        client.commit(name, manifest_of(1, 2, 1))
    for file, descriptor in client.begin(name, {f"expert_{n}": n for n in range(300)}, keep="").items():
        fill(descriptor, b"" if file == "expert_0" else file.encode())
    client.commit(name, manifest_of(1, 2, 1))
    assert client.sealed(60)
    servers.kill("0")
    last = generation(servers, 3)
    found = last.find().found
    assert [read(last.clients[0], found, f"expert_{n}") for n in (0, 299)] == [b"", b"expert_299"]
