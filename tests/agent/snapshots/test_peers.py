"""Replication to peers that are dead, frozen, slow or not what they claim to be."""

import contextlib
import json
import socket
import stat
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.agent.snapshots.authentication import SignedChannel, authenticate
from ciuic.agent.snapshots.buffers import Buffer
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.run_key import run_key
from ciuic.formats.snapshots.records import Part
from ciuic.formats.snapshots.report import Mode
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.messages import code_of
from tests.agent.snapshots.ranks import manifest_of
from tests.waiting import freeze, wait_for


def dial(servers, node):
    published = json.loads((servers.run.attempt(1).snapshot_servers / node).read_text())
    assert published["address"] == "127.0.0.1"
    return socket.create_connection((published["address"], published["port"]), 60)


def call(connection, key, **wrong):
    return authenticate(
        connection, key, **{"attempt": 1, "listener": "1", **wrong}, calling=True, timeout_s=60
    )


def offer(channel, step, generation, keep="", file="rank_0.pt", size=10):
    name = checkpoint_name(step, 1, generation)
    part = Part(name=name, rank=0, node="0", files=(file,), manifest=manifest_of(step, generation, 2))
    channel.send({"op": "replica", "part": part.encode(), "files": {file: [size, "0" * 16]}, "keep": keep})
    return channel.reply(lambda _: None)


def until_mode(servers, node, mode):
    return wait_for(
        lambda: (report := servers.report(node)).mode is mode and report, what=f"{mode} on {node}"
    )


def test_a_dead_peer_gives_local_mode_until_it_is_back(nodes, generation):
    servers = nodes(2)
    ranks = generation(servers, 1, ("0",))
    ranks.take(1)
    servers.kill("1")
    ranks.take(2, 3)
    assert code_of(until_mode(servers, "0", Mode.LOCAL).reason) == "snapshot_server.no_replica"
    servers.start("1")
    steps = iter(range(4, 10**6))
    wait_for(lambda: ranks.take(next(steps)) or servers.report("0").mode is Mode.ON)
    servers.kill("0")
    assert generation(servers, 2).resume().found.manifest.step == next(steps) - 1


def test_a_frozen_peer_delays_one_seal_only(nodes, generation):
    servers = nodes(2)
    ranks = generation(servers, 1, ("0",))
    ranks.take(1)
    freeze(servers.pid("1"))
    ranks.write(2, 0)
    assert not ranks.clients[0].sealed(0)
    assert ranks.clients[0].sealed(60)
    ranks.take(*range(3, 103))  # would exceed the test's time limit if each waited for the peer
    assert "timed out" in until_mode(servers, "0", Mode.LOCAL).reason


def test_only_the_runs_key_opens_the_port(nodes, generation):
    servers = nodes(2)
    ranks = generation(servers, 1)
    key = run_key(servers.run)
    assert stat.S_IMODE(servers.run.snapshot_key.stat().st_mode) == 0o600
    for given, wrong in [(bytes(32), {}), (key, {"attempt": 2}), (key, {"listener": "0"})]:
        with dial(servers, "1") as connection, pytest.raises(PermissionError):
            call(connection, given, **wrong)
    with dial(servers, "1") as connection, contextlib.suppress(ConnectionError):
        connection.sendall(b"\xff" * 100_000)
        assert len(connection.makefile("rb").read()) == 32  # its nonce, then the end
    with dial(servers, "1") as connection:
        call(connection, key)
        forged = SignedChannel(connection, bytes(32), bytes(32))
        with pytest.raises(ConnectionError):
            offer(forged, 9, 1)
    with dial(servers, "1"):  # says nothing
        ranks.take(1)
    assert len(servers.files("1")) == 2


def test_a_listener_without_the_key_is_refused():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as ours,
        listener.accept()[0] as theirs,
    ):
        theirs.sendall(bytes(64))
        with pytest.raises(PermissionError, match="authentication failed"):
            call(ours, b"k" * 32)


def test_stale_damaged_and_torn_replicas_leave_the_kept_snapshot_intact(nodes, generation):
    servers = nodes(2)
    generation(servers, 1)
    ranks = generation(servers, 2)
    ranks.take(4, 5)
    with dial(servers, "1") as connection:
        channel = call(connection, run_key(servers.run))
        for step, number in [(9, 1), (3, 2)]:
            with pytest.raises(SnapshotError, match="not the current one"):
                offer(channel, step, number)
        with pytest.raises(SnapshotError, match="invalid name"):
            offer(channel, 6, 2, file="../../run.toml")
        offer(channel, 6, 2, ranks.keep)
        connection.sendall(bytes(10))
        with pytest.raises(SnapshotError, match="does not match its checksums"):
            channel.reply(lambda _: None)
        ranks.write(6, 1)
        offer(channel, 6, 2, ranks.keep)
        connection.sendall(bytes(5))
    servers.kill("0")
    search = generation(servers, 3, ("1",), per_node=2).resume()
    assert (search.found.manifest.step, search.problem) == (5, "")


def test_a_slow_transfer_that_advances_is_no_failure():
    source, size = Buffer("slow"), 1 << 20
    source.allocate(size, lambda _: None)
    sender, receiver = socket.socketpair()
    with sender, receiver, ThreadPoolExecutor(1) as threads:
        sender.settimeout(1.0)
        sending = threads.submit(source.send, sender, size, lambda _: None)
        for _ in range(16):
            time.sleep(0.1)  # the slow peer
            assert len(receiver.recv(size // 16, socket.MSG_WAITALL)) == size // 16
        sending.result()
        sender.settimeout(0.05)
        with pytest.raises(TimeoutError):
            source.send(sender, size, lambda _: None)
