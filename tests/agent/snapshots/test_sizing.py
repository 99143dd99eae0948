"""Snapshots against the limits of the job, the machine and the setting."""

import contextlib
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.snapshots import state as state_module
from ciuic.agent.snapshots.plan import Plan, Settings
from ciuic.agent.snapshots.service import requested_bytes
from ciuic.agent.snapshots.sizing import Limit, Source, pressure, read_limits, shortage
from ciuic.agent.snapshots.state import State
from ciuic.formats.checkpoints import manifest
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.records import Part
from ciuic.formats.snapshots.report import Mode
from ciuic.formats.snapshots.wire import SnapshotError
from ciuic.messages import code_of
from ciuic_hook.shared.snapshots.names import LARGE
from tests.agent.snapshots.ranks import content, file_of, read
from tests.waiting import wait_for

GB = 10**9
SETTINGS = Settings(run_dir="/none", attempt=1, node="n1", nodes=2)


@pytest.mark.parametrize(
    ("source", "changes", "needed"),
    [
        (Source.JOB, {}, 20 + 40 + 10 + 5),  # own twice, replicas twice, background copy, margin
        (Source.JOB, {"background": False}, 65),
        (Source.MACHINE, {"sharers": 3}, 3 * 75),
        (Source.SETTING, {"sharers": 3}, 60),
    ],
)
def test_what_must_fit(source, changes, needed):
    def short(left, held=0):
        limit = Limit(source=source, total=100 * GB, left=left)
        return shortage([limit], replace(SETTINGS, **changes), own=10 * GB, replicas=20 * GB, held=held)

    assert not short(needed * GB)
    assert not short(0, held=needed * GB)
    assert code_of(short(needed * GB - 3)) == "snapshot_server.no_room"


def test_small_snapshots_are_no_cause_of_pressure():
    limit = Limit(source=Source.JOB, total=100 * GB, left=GB)
    assert "job.sbatch.mem" in pressure([limit], "n1", 10 * GB)
    assert not pressure([limit], "n1", GB)
    assert not pressure([replace(limit, left=3 * GB)], "n1", 10 * GB)


@pytest.mark.parametrize(
    "tree",
    [
        {
            "proc/self/cgroup": "0::/job/step",
            "sys/fs/cgroup/job/step/memory.max": "max",
            "sys/fs/cgroup/job/memory.max": "8000",
            "sys/fs/cgroup/job/memory.current": "7000",
            "sys/fs/cgroup/job/memory.stat": "file 5000\nshmem 2000\nactive_file 1000\ninactive_file 2000",
        },
        {
            "proc/self/cgroup": "3:cpu:/other\n4:memory:/job",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": str(2**63 - 4096),
            "sys/fs/cgroup/memory/job/memory.limit_in_bytes": "8000",
            "sys/fs/cgroup/memory/job/memory.usage_in_bytes": "7000",
            "sys/fs/cgroup/memory/job/memory.stat": "active_file 1\ntotal_active_file 1000\ntotal_inactive_file 2000",
        },
    ],
)
def test_limits_are_read_without_the_page_cache(tmp_path, tree):
    for name, text in {**tree, "proc/meminfo": "MemTotal: 100 kB\nMemAvailable: 50 kB"}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert read_limits(replace(SETTINGS, requested_bytes=8000, limit_bytes=900), 100, tmp_path) == [
        Limit(source=Source.JOB, total=8000, left=4000),
        Limit(source=Source.MACHINE, total=102400, left=51200),
        Limit(source=Source.SETTING, total=900, left=800),
    ]
    unenforced = read_limits(replace(SETTINGS, requested_bytes=5000), 100, tmp_path)[1]
    assert (unenforced.total, unenforced.left < -(10**6)) == (5000, True)  # this process counts


def test_slurms_request():
    assert requested_bytes({"SLURM_MEM_PER_NODE": "2048"}) == 2 << 30
    assert requested_bytes({"SLURM_MEM_PER_CPU": "1024", "SLURM_CPUS_ON_NODE": "4"}) == 4 << 30
    assert requested_bytes({"SLURM_MEM_PER_NODE": "0"}) == requested_bytes({}) == 0


def test_pressure_takes_the_replicas_first(monkeypatch):
    state, name = State(SETTINGS), checkpoint_name(1, 1, 1)
    state.follow(Plan(generation=1))
    state.reserve(name, 0, {"own": 1000}, keep="", replica=False)
    state.reserve(name, 1, {"replica": 3000}, keep="", replica=True)
    state.relieve_pressure()
    assert state.store.held_bytes == 4000
    monkeypatch.setattr(state_module, "read_limits", lambda *_: [Limit(source=Source.JOB, total=GB, left=0)])
    state.relieve_pressure()
    assert (state.store.held_bytes, state.off) == (1000, "")
    state.relieve_pressure()
    assert (state.store.held_bytes, code_of(state.off)) == (0, "snapshot_server.pressure")


def test_replicas_go_first_then_everything(nodes, generation):
    servers = nodes(2, limit_bytes=3_000_000)
    generation(servers, 1, size=1_000_000).take(1, 2, 3)
    for node in servers.nodes:
        report = wait_for(
            lambda node=node: (found := servers.report(node)).step == 3 and found.reason and found
        )
        assert (report.mode, len(servers.files(node))) == (Mode.LOCAL, 2)
    second = generation(servers, 2, per_node=2, size=1_000_000)
    with pytest.raises(
        SnapshotError,
        match=r"need an estimated 0.0084 GB on node 0, and 0.003 GB .* checkpoint.memory_limit_gb",
    ):
        second.take(4)
    second.clients[0].switch_off("a later reason")
    released = (Mode.OFF, -1, 0)  # a report can fall between the switch and the release
    report = wait_for(lambda: ((it := servers.report("0")).mode, it.step, it.held_bytes) == released and it)
    assert code_of(report.reason) == "snapshot_server.no_room"
    wait_for(lambda: not servers.files("0"))
    with pytest.raises(SnapshotError, match="need"):
        second.clients[0].sealed(0)
    generation(servers, 3).take(1)
    wait_for(lambda: servers.report("0").mode is Mode.ON)


def test_a_load_stays_within_the_limit_and_leaves_the_snapshot_for_a_flush(nodes, generation):
    servers = nodes(5, limit_bytes=4_100_000)
    generation(servers, 1, size=1_000_000).take(1, 2)
    servers.kill("4")
    second = generation(servers, 2, size=1_000_000)
    found, client = second.find().found, second.clients[0]
    for owner in (0, 4, 1, 2):  # the last two take the place of the older snapshot
        assert read(client, found, file_of(owner)) == content(2, owner, 1_000_000)
    with pytest.raises(SnapshotError, match=r"^loading .* 0.001 GB more on node 0.*memory_limit_gb$"):
        client.open(found, file_of(3))
    wait_for(lambda: len(servers.files("0")) == 4)
    servers.flush()
    (flushed,) = manifest.directories(servers.run)
    assert (flushed.name, manifest.examine(flushed, deep=True).reason) == (found.name, "")


def test_files_of_other_nodes_ranks_are_released_after_the_load(nodes, generation):
    servers = nodes(3)
    generation(servers, 1, ["0", "1"]).take(1)
    servers.kill("1")
    second = generation(servers, 2, ["0", "2"])
    second.resume()
    assert [len(servers.files("2", file_of(rank))) for rank in (0, 1)] == [1, 1]
    second.write(2, 1)
    wait_for(lambda: not servers.files("2", file_of(0)))
    assert len(servers.files("2", file_of(1))) == 2


def test_pressure_spares_the_snapshot_until_a_smaller_size_takes_its_own(monkeypatch):
    state = State(SETTINGS)
    state.follow(Plan(generation=1, members=("n1", "n2")))
    state.reserve(first := checkpoint_name(1, 1, 1), 0, {"own": 1000}, keep="", replica=False)
    state.follow(Plan(generation=2, members=("n1",)))
    full = [Limit(source=Source.JOB, total=GB, left=0)]
    with monkeypatch.context() as patch:
        patch.setattr(state_module, "read_limits", lambda *_: full)
        state.relieve_pressure()
    assert (state.store.held_bytes, state.off) == (1000, "")
    state.reserve(checkpoint_name(2, 1, 2), 0, {"own": 1000}, keep=first, replica=False)
    monkeypatch.setattr(state_module, "read_limits", lambda *_: full)
    state.relieve_pressure()
    assert state.store.held_bytes == 0


@pytest.mark.parametrize(("saved_by", "fits"), [(1, False), (2, True)])
def test_the_copy_for_saves_needs_no_room_once_it_exists(monkeypatch, tmp_path, saved_by, fits):
    state = State(replace(SETTINGS, run_dir=str(tmp_path)))
    state.follow(Plan(generation=2))
    directory = state.settings.run.checkpoints / checkpoint_name(5, 1, saved_by)
    directory.mkdir(parents=True)
    (directory / manifest.NAME).touch()
    limit = Limit(source=Source.JOB, total=100 * GB, left=25 * GB)
    monkeypatch.setattr(state_module, "read_limits", lambda *_: [limit])
    with contextlib.suppress(SnapshotError):
        state.admit({0: 10 * GB}, replica=False)
    assert code_of(state.off) == ("" if fits else "snapshot_server.no_room")


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)])
@pytest.mark.parametrize("count", [1, 2])
def test_the_advised_limit_is_enough_for_all_ranks_and_replicas(order, count):
    sizes = {0: 3777, 1: 1111, 2: 1111}  # rank 0 also has the weights
    settings = replace(SETTINGS, nodes=count, ranks_per_node=3, limit_bytes=1000)
    state = State(settings)
    for rank in order:
        with pytest.raises(SnapshotError):
            state.admit({rank: sizes[rank]}, replica=False)
    advised = float(state.off.split("estimated ")[1].split()[0]) * GB
    assert advised < 1.1 * 2 * count * sum(sizes.values())
    state = State(replace(settings, limit_bytes=int(advised)))
    for replica in (False, True)[:count]:
        state.admit(sizes, replica=replica)
    assert not state.off


FORKS = """
import os, subprocess, sys
shared = os.urandom(1 << 20) * 100
wait, end = os.pipe()
for _ in range(4):
    if not os.fork():
        os.close(end), os.read(wait, 1), os._exit(0)
subprocess.run([sys.executable, "-c", "from ciuic.agent.snapshots import sizing; print(sizing._job_bytes())"])
"""


def test_pages_shared_with_the_fork_server_count_once():
    if "Pss_Anon" not in Path("/proc/self/smaps_rollup").read_text(encoding="utf-8"):
        pytest.skip("needs Linux 5.3")
    output = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, check=True).stdout
    assert 100 < int(output) >> 20 < 200


@pytest.fixture
def pressed(monkeypatch):
    """A node at its limit with two large snapshots, and the write that it would begin."""
    state, keep = State(SETTINGS), ""
    state.follow(Plan(generation=1, running=True))
    for step in (1, 2):
        copies = state.reserve(
            name := checkpoint_name(step, 1, 1), 0, {"own": LARGE}, keep=keep, replica=False
        )
        described = manifest.Manifest(
            run="r", step=step, attempt=1, generation=1, world_size=1, tokens=0, position=0, shards=()
        )
        state.store.complete(Part(name=name, rank=0, node="n1", files=("own",), manifest=described), copies)
        keep = name
    monkeypatch.setattr(state_module, "enforced_limits", lambda: [Limit(source=Source.JOB, total=GB, left=0)])
    with contextlib.ExitStack() as writing:
        state.write_first = lambda: writing.enter_context(state.frozen())
        yield state, writing


@pytest.mark.parametrize("in_time", [True, False])
def test_under_pressure_the_newest_stays_until_it_is_written_or_no_time_is_left(pressed, in_time):
    state, writing = pressed
    assert state.avert_oom() <= 0
    assert (state.store.held_bytes, state.store.step, code_of(state.off)) == (
        LARGE,
        2,
        "snapshot_server.pressure",
    )
    writing.close() if in_time else state.avert_oom()
    assert not state.store.held_bytes


@pytest.mark.parametrize(("left", "near"), [(9 * GB, True), (11 * GB, False)])
def test_a_node_is_near_its_limit_before_it_gives_memory_back(pressed, monkeypatch, left, near):
    state, _ = pressed
    limit = Limit(source=Source.JOB, total=100 * GB, left=left)
    monkeypatch.setattr(state_module, "enforced_limits", lambda: [limit])
    state.avert_oom()
    assert (state.near_limit, state.off) == (near, "")


def test_a_restart_under_pressure_can_load_what_it_has_opened(pressed):
    state, _ = pressed
    state.follow(Plan(generation=2, running=True))
    state.avert_oom()
    assert (state.store.held_bytes, state.off) == (LARGE, "")
    buffer = state.store.lend(checkpoint_name(2, 1, 1), "own").buffer
    os.pwrite(buffer.descriptor, b"weights", 0)
    reader = buffer.for_reader()
    state.avert_oom(), state.avert_oom()
    assert (state.store.held_bytes, os.pread(reader.descriptor, 7, 0)) == (0, b"weights")
    with pytest.raises(OSError, match="memory"):
        buffer.for_reader()


def test_after_an_oom_the_newest_is_loaded_and_written_and_no_other_is_taken(nodes, generation):
    servers = nodes(1)
    generation(servers, 1).take(1, 2)
    second = generation(servers, 2, after_oom=True)
    found = second.find().found
    assert (found.manifest.step, len(servers.files("0", file_of(0)))) == (2, 1)
    with pytest.raises(SnapshotError, match="out-of-memory kill"):
        second.take(3)
    wait_for(lambda: not servers.files("0"))
    assert [path.name for path in manifest.directories(servers.run)] == [found.name]
