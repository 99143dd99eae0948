"""The servers write their newest snapshot as an ordinary checkpoint."""

import os
import resource
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.memory import EARLY
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.messages import code_of
from ciuic.supervisor.adapters.readers.flush import read_flush_results
from ciuic.system import files
from tests.agent.snapshots.ranks import content, file_of, mark
from tests.disks import fill, small_disk
from tests.waiting import freeze, wait_for


def on_disk(servers, size=5000) -> list[int]:
    """The steps of all checkpoint directories, which must be valid and hold what the ranks wrote."""
    steps = []
    for directory in manifest.directories(servers.run):
        found = manifest.examine(directory, deep=True)
        assert found.valid, found.reason
        assert found.manifest.facts[FLUSHED] is True
        held = {path.name: path.read_bytes() for path in directory.iterdir() if path.name != manifest.NAME}
        assert held == {file_of(r): content(found.step, r, size) for r in range(found.manifest.world_size)}
        steps.append(found.step)
    return steps


def claims(servers) -> int:
    return len(list(servers.run.attempt(1).flush_claim(1).parent.glob("flush-*")))


def test_replicas_stand_in_for_a_lost_node_and_a_damaged_file(nodes, generation):
    servers, size = nodes(4), 9_000_000
    ranks = generation(servers, 1, size=size)
    ranks.take(1, 2, facts={"loss": 2.0})
    ranks.write(3, 0)
    servers.kill("0")
    servers.damage("2", file_of(2), mark(2, 2))
    servers.flush()
    assert on_disk(servers, size) == [2]
    written = manifest.examine(servers.run.checkpoint(2, 1, 1), deep=False).manifest
    assert written.facts["loss"] == 2.0
    assert all(shard.blocks.describe(shard.size, shard.xxh3) for shard in written.shards)
    assert claims(servers) == 1
    assert all(servers.report(node).flushed_bytes >= size for node in "123")
    assert (
        sum(servers.report(node).flushed_bytes for node in "123") >= 5 * size
    )  # one node writes two at once
    assert all("step 2 for ranks 2 is damaged" in servers.notes[node][-1] for node in "123")


def test_training_can_go_on_after_a_flush_and_nothing_is_written_twice(nodes, generation):
    servers = nodes(3)
    ranks = generation(servers, 1, ("0", "1"))
    servers.flush(order="")
    assert claims(servers) == 0
    ranks.take(1)
    servers.flush(["1"], order="")
    servers.flush(order="")
    assert (on_disk(servers), claims(servers)) == ([1], 1)
    ranks.take(2, 3)
    servers.flush()
    assert on_disk(servers) == [3, 1]
    written = servers.report("0").flushed_bytes
    ranks.write(4, 0)
    servers.flush()
    assert (on_disk(servers), servers.report("0").flushed_bytes) == ([3, 1], written)


def test_a_spare_flushes_only_when_no_member_is_left(nodes, generation):
    servers = nodes(2)
    generation(servers, 1, ("0",)).take(1)
    servers.flush(["1"], order="")
    assert on_disk(servers) == []
    servers.kill("0")
    servers.flush(order="")
    assert on_disk(servers) == [1]


@pytest.mark.parametrize("why", ["rollback", "lineage", "skip window"])
def test_snapshots_that_do_not_count_are_not_written(nodes, generation, why):
    servers = nodes(1)
    generation(servers, 1).take(4, 5)
    plan = {"rollback": {"flush_since": 2}, "skip window": {"skip_windows": ((3, 4),)}}.get(why, {})
    if why == "lineage":
        files.create_json(servers.run.attempt(1).resume(2), {"step": 3})
    second = generation(servers, 2, **plan)
    servers.flush()
    assert on_disk(servers) == []
    second.take(4, skip_windows=((3, 4),))
    servers.flush()
    assert on_disk(servers) == [4]


def test_a_failed_write_leaves_nothing_and_the_next_order_tries_again(nodes, generation):
    servers = nodes(2)
    generation(servers, 1).take(1)
    limit = resource.prlimit(servers.pid("1"), resource.RLIMIT_FSIZE)
    resource.prlimit(servers.pid("1"), resource.RLIMIT_FSIZE, (1000, limit[1]))
    servers.flush()
    assert on_disk(servers) == []
    for node in servers.nodes:
        assert code_of(servers.notes[node][-1]) == "snapshot_server.flush_failed"
        assert "node 1 cannot write" in servers.notes[node][-1]
    resource.prlimit(servers.pid("1"), resource.RLIMIT_FSIZE, limit)
    servers.flush()
    assert on_disk(servers) == [1]


@pytest.fixture
def disk(tmp_path, cleanup):
    """The run's checkpoints have a small disk of their own."""
    (folder := RunDir(path=tmp_path).checkpoints).mkdir()
    cleanup.enter_context(small_disk(folder, 1))
    return folder


def test_a_flush_waits_for_room_on_a_full_disk(disk, nodes, generation):
    servers = nodes(2, room_wait_s=600)
    generation(servers, 1).take(1)
    fill(disk / "ballast")
    servers.flush(wait=False)
    waiting = wait_for(lambda: [it for it in map(servers.report, servers.nodes) if it.full_folder])
    assert [(item.full_folder, item.needed_bytes) for item in waiting] == [(str(disk), 10_000)]
    (disk / "ballast").unlink()
    wait_for(lambda: all(servers.notes.values()))
    assert on_disk(servers) == [1]
    wait_for(lambda: not any(servers.report(node).full_folder for node in servers.nodes))


@pytest.mark.parametrize(("writer", "written"), [(1, True), (2, False)], ids=["ended", "running"])
def test_the_half_written_save_of_an_ended_generation_gives_way(disk, nodes, generation, writer, written):
    servers = nodes(1)
    generation(servers, 1).take(1)
    generation(servers, 2, running=True)
    (partial := servers.run.checkpoint(2, 1, writer)).mkdir()
    fill(partial / "shard")
    servers.flush(order="")
    assert partial.exists() is not written
    assert code_of(servers.notes["0"][-1]) == f"snapshot_server.{'flushed' if written else 'flush_failed'}"


def test_the_first_member_coordinates_if_no_claim_can_be_written(nodes, generation, cleanup):
    servers = nodes(1)
    generation(servers, 1).take(1)
    (folder := servers.run.attempt(1).flush_claim(1).parent).mkdir(exist_ok=True)
    cleanup.enter_context(small_disk(folder, 1))
    fill(folder / "ballast")
    servers.flush(order="")
    assert (on_disk(servers), claims(servers)) == ([1], 0)


def test_another_server_takes_over_from_a_dead_coordinator(nodes, generation):
    servers = nodes(3)
    generation(servers, 1).take(1)
    freeze(servers.pid("2"))  # keeps the coordinator waiting
    servers.flush(["0"], wait=False)
    wait_for(servers.run.attempt(1).flush_claim(1).exists)
    servers.kill("0")
    os.kill(servers.pid("2"), signal.SIGCONT)
    servers.flush(order="")
    assert (on_disk(servers), claims(servers)) == ([1], 2)


def test_live_ranks_cannot_replace_or_free_the_snapshot_during_a_flush(nodes, generation):
    servers = nodes(2)
    ranks = generation(servers, 1, ("0",), per_node=2)
    ranks.take(1)
    freeze(servers.pid("1"))  # keeps the coordinator waiting
    servers.flush(["0"], wait=False)
    wait_for(servers.run.attempt(1).flush_claim(1).exists)
    with ThreadPoolExecutor(1) as threads:
        ranks.keep = ""
        beginning = threads.submit(ranks.begin, 2, 0)
        ranks.clients[1].switch_off("no more")
        servers.kill("1")
        assert str(beginning.exception()) == "no more"
    wait_for(lambda: not servers.files("0"))  # the refusal does not wait for the flush
    assert on_disk(servers) == [1]


@pytest.mark.slow
def test_ranks_take_no_snapshot_during_a_flush_and_so_do_not_wait_for_it(nodes, generation):
    servers = nodes(2)
    ranks = generation(servers, 1, ("0",))
    ranks.take(1)
    freeze(servers.pid("1"))  # keeps the coordinator waiting
    servers.flush(["0"], order=f"{EARLY}1", wait=False)
    wait_for(servers.run.attempt(1).flush_claim(1).exists)
    assert not ranks.clients[0].sealed(60)
    servers.kill("1")
    wait_for(lambda: ranks.clients[0].sealed(60))
    assert on_disk(servers) == [1]
    assert read_flush_results(servers.run, 1, 1) == {}  # it says nothing about the end of the job


def test_a_state_that_outgrows_its_room_is_written_before_it_is_given_up(nodes, generation):
    servers = nodes(1, limit_bytes=20_000)
    ranks = generation(servers, 1)
    ranks.take(1, 2)
    ranks.size = 15_000
    with pytest.raises(SnapshotError):
        ranks.begin(3, 0)
    wait_for(lambda: not servers.files("0"))
    assert on_disk(servers) == [2]


def test_an_early_flush_asks_the_ranks_for_a_new_snapshot(nodes, generation):
    servers = nodes(2)
    ranks = generation(servers, 1)
    ranks.take(1)
    assert not any(client.load["wanted"] for client in ranks.clients)
    servers.flush(order=f"{EARLY}1", wait=False)
    wait_for(lambda: all(client.sealed(60) and client.load["wanted"] for client in ranks.clients))
    ranks.take(90)
    ranks.write(91, 0)  # the other node is slower
    wait_for(lambda: all(servers.notes.values()))
    assert on_disk(servers) == [90]


@pytest.mark.slow
def test_an_early_flush_leaves_a_full_disk_and_a_running_save_alone(disk, nodes, generation):
    servers = nodes(1, room_wait_s=600)
    generation(servers, 1).take(1)
    (saving := servers.run.checkpoint(2, 1, 1)).mkdir()
    fill(disk / "ballast")
    servers.flush(order=f"{EARLY}1")
    assert code_of(read_flush_results(servers.run, 1, 1)[1]) == "snapshot_server.flush_failed"
    saving.rmdir()
    (disk / "ballast").unlink()
    servers.flush(order="")
    assert on_disk(servers) == [1]
