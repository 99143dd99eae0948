"""What keeps a node out, what is only told, and checks that do not answer."""

import contextlib
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.agent.identity import Identity
from ciuic.agent.startup.preflight import LIMIT_S, Preflight
from ciuic.agent.startup.preflight_child import _ours, probe_directory, read_figures
from ciuic.config import parse
from ciuic.messages import Message
from ciuic.node.memory_limit import memory_limit
from ciuic.node.preflight import Figures, Fitness, Foreign, Shared, judge
from ciuic.system.cuda_version import Mismatch

GOOD = {"index": 0, "uuid": "GPU-a", "remapped": {"failed": 0, "pending": 0}, "recovery_action": "none"}


@pytest.mark.quick
@pytest.mark.parametrize(
    ("seen", "problem"),
    [
        (Figures(gpus_wanted=2, gpus=[GOOD]), Message("preflight.too_few_gpus", count=1, needed=2)),
        (Figures(gpus_wanted=1, gpus_problem="NVML did not answer within 30.0 s"), "NVML did not answer"),
        (
            Figures(gpus_wanted=1, gpus=[{**GOOD, "recovery_action": "node reboot"}]),
            Message("preflight.recovery_action", gpu=0, action="node reboot"),
        ),
        (
            Figures(gpus_wanted=1, gpus=[{**GOOD, "remapped": {"failed": 1}}]),
            Message("preflight.remap_failed", gpu=0),
        ),
        (
            Figures(gpus_wanted=1, gpus=[{**GOOD, "remapped": {"pending": 1}}]),
            Message("preflight.remap_pending", gpu=0),
        ),
        (Figures(gpus_wanted=1, gpus=[{"index": 0, "uuid_problem": "GPU is lost"}]), "GPU 0: GPU is lost"),
        (
            Figures(gpus_wanted=1, gpus=[GOOD], foreign=[Foreign(gpu=0, pid=7, mib=9000, name="python")]),
            Message("preflight.foreign_process", gpu=0, process="7 (python)", mib=9000),
        ),
        (
            Figures(memory_free=100 << 20, memory=64 << 30),
            Message("preflight.low_memory", free=0.10, total=68.72),
        ),
        (Figures(space={"/dev/shm": 4096}), Message("preflight.low_space", path="/dev/shm", free=0)),
        (Figures(space={"/dev/shm": 0}, shm_size=64 << 20), Message("preflight.small_shm", size=64, free=0)),
        (Figures(shared=Shared(problem="/r: Read-only file system")), "/r: Read-only file system"),
    ],
)
def test_what_keeps_a_node_out(seen, problem):
    fitness = judge(seen)
    assert problem in " ".join(fitness.problems)
    assert not fitness.notes


@pytest.mark.quick
@pytest.mark.parametrize(
    ("seen", "note"),
    [
        (
            Figures(gpus_wanted=1, gpus=[{**GOOD, "ecc_uncorrected": 3}]),
            Message("preflight.ecc_errors", gpu=0, count=3),
        ),
        (Figures(gpus_wanted=1, gpus=[{**GOOD, "slowdown": ["hw-thermal"]}]), "hw-thermal"),
        (Figures(gpus_wanted=1, gpus=[GOOD], foreign=[Foreign(gpu=0, pid=7, mib=9)]), "process 7"),
        (
            Figures(gpus_wanted=1, gpus=[{**GOOD, "memory_used_mib": 9000, "memory_total_mib": 80000}]),
            Message("preflight.unattributed_memory", gpu=0, used=8.8, total=78.1),
        ),
        (
            Figures(memory_free=1 << 30, memory=64 << 30),
            Message("preflight.low_memory", free=1.07, total=68.72),
        ),
        (Figures(shared=Shared(free=500 << 20)), Message("preflight.run_directory_low_space", free=0.52)),
        (Figures(space={"/tmp": 500 << 20}), Message("preflight.low_space", path="/tmp", free=0.52)),
        (Figures(space={"/tmp": 60 << 20}, shm_size=64 << 20), "/tmp has 0.06 GB free"),
        (Figures(space={"/dev/shm": 63 << 20}, shm_size=64 << 20), "only 64 MiB (63.0 MiB free)"),
        (Figures(space={"/dev/shm": 63 << 20}, shm_size=64 << 30), "/dev/shm has 0.07 GB free"),
        (Figures(shared=Shared(write_s=2.0)), Message("preflight.slow_fsync", seconds=2)),
        (Figures(shared=Shared(write_s=0.1, offset_s=600.0)), Message("preflight.clock_behind", seconds=600)),
        (Figures(shared=Shared(write_s=0.1, offset_s=-5.0)), Message("preflight.clock_ahead", seconds=5)),
    ],
)
def test_what_is_only_told(seen, note):
    fitness = judge(seen)
    assert note in " ".join(fitness.notes)
    assert not fitness.problems


@pytest.mark.quick
def test_a_sound_node():
    sound = Figures(
        gpus_wanted=1, gpus=[GOOD], memory_free=50 << 30, memory=64 << 30, space={"/tmp": 9 << 30},
        shared=Shared(write_s=0.01, offset_s=0.02),
    )  # fmt: skip
    assert judge(sound).problems == judge(sound).notes == ()


@pytest.mark.quick
def test_the_shared_directory_is_tried(tmp_path):
    found = probe_directory(tmp_path, "n1")
    assert found.free > 0
    assert (found.problem, list(tmp_path.iterdir())) == ("", [])
    assert abs(found.offset_s) < 5.0
    skewed = probe_directory(tmp_path, "n1", clock=lambda: time.time() - 600)
    assert 595 < skewed.offset_s < 605
    (tmp_path / ".preflight-n1").mkdir()
    assert probe_directory(tmp_path, "n1").problem.endswith("Is a directory")
    assert "No such file" in probe_directory(tmp_path / "gone", "n1").problem


@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk needs a mount, which needs root")
def test_a_full_file_system_is_no_fault_of_the_node(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(tmp_path)], check=True)
    try:
        with contextlib.suppress(OSError), (tmp_path / "all").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        found = judge(Figures(shared=probe_directory(tmp_path, "n1")))
        assert (found.problems, found.notes) == ((), (Message("preflight.run_directory_low_space", free=0),))
        assert [path.name for path in tmp_path.iterdir()] == ["all"]
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


@pytest.mark.quick
def test_gpus_that_the_job_may_not_use_are_left_alone(tmp_path):
    both = [GOOD, {**GOOD, "index": 1, "uuid": "GPU-b"}]
    assert [gpu["index"] for gpu in _ours(both, "GPU-b")] == [1]
    assert [gpu["index"] for gpu in _ours(both, "0")] == [0]
    assert len(_ours(both, "-")) == 2
    if not Path("/dev/nvidia0").exists():
        assert "NVML" in judge(read_figures(tmp_path, "n1", 1, "-")).problems[0]


def agents(tmp_path, *, job=None, **node):
    job = {"command": ["x"], **(job or {})}
    config = parse({"run": {"name": "a", "steps": 1}, "job": job, "node": node}, source="t", bases=())
    me = Identity(node="n1", index=0, job_id="1", restart=0, host="h", local=False)
    told: list[str] = []
    return Preflight(tmp_path, config, me, os.environ, told.append), told


def until_over(one):
    begun = time.monotonic()
    while not one.over:
        one.poll(time.monotonic())
        assert time.monotonic() < begun + 60
        time.sleep(0.01)


def test_the_checks_run_beside_the_agent(tmp_path):
    one, _ = agents(tmp_path)
    until_over(one)
    assert one.unfit == ""
    assert one.health["write_ms"] > 0
    (tmp_path / ".preflight-n1").mkdir()
    one, _ = agents(tmp_path)
    until_over(one)
    assert "cannot be used" in one.unfit
    assert agents(tmp_path, preflight=False)[0].over


def test_gpus_that_are_not_fit_keep_the_node_out_by_name(tmp_path, gpus):
    """The checks as an agent starts them, the real pynvml: a stranger, a GPU that is lost, one too few."""
    gpus.say({}, {"handle": -15}, {"pid": os.getpid(), "process_mib": 9000})
    one, _ = agents(tmp_path, job={"gpus_per_node": 4})
    until_over(one)
    stranger = f"GPU 2: process {os.getpid()} ({Path('/proc/self/comm').read_text().strip()}) outside this job holds 9000 MiB"
    assert one.unfit == f"3 GPUs found, the job needs 4; GPU 1: GPU is lost; {stranger}"
    gpus.say({"used": 30})
    one, told = agents(tmp_path, job={"gpus_per_node": 1})
    until_over(one)
    assert one.unfit == ""
    assert "preflight: GPU 0: 30.0 of 80.0 GiB in use by no visible process" in told


def test_checks_that_hang_are_an_answer_and_our_own_fault_is_none(tmp_path):
    one, _ = agents(tmp_path)
    one._command = [sys.executable, "-c", "import time; time.sleep(600)"]
    one.poll(0.0)
    one.poll(LIMIT_S - 1)
    assert not one.over
    one.poll(LIMIT_S + 1)
    assert one.over
    assert "did not end within 90 s" in one.unfit
    one, told = agents(tmp_path)
    one._command = [sys.executable, "-c", "raise SystemExit(3)"]
    until_over(one)
    assert one.unfit == ""
    assert "not held up" in told[0]


@pytest.mark.quick
def test_a_small_memory_limit_of_the_job_is_told_and_keeps_no_node_out():
    node = Figures(gpus_wanted=8, gpus=[{**GOOD, "memory_total_mib": 80_000}] * 8, memory=2 * 10**12)
    small = judge(replace(node, memory_limit=96 * 10**9))
    assert (small.problems, small.notes) == ((), (Message("preflight.memory_limit", limit=96, total=2000),))
    for limit in (None, 19 * 10**11, 2**63):
        assert judge(replace(node, memory_limit=limit)).notes == ()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("groups", "mount", "name", "unlimited"),
    [
        ("0::/job/step\n", "", "memory.max", "max"),
        ("5:cpu:/other\n4:memory:/job/step\n0::/\n", "memory", "memory.limit_in_bytes", 2**63),
    ],
)
def test_the_memory_limit_is_the_lowest_above_the_process(tmp_path, groups, mount, name, unlimited):
    assert memory_limit(tmp_path) is None
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(groups)
    for group, limit in {"": 9000, "job": 4000, "job/step": unlimited, "other": 1}.items():
        folder = tmp_path / "sys/fs/cgroup" / mount / group
        folder.mkdir(parents=True)
        (folder / name).write_text(f"{limit}\n")
    assert memory_limit(tmp_path) == 4000


@pytest.mark.quick
def test_a_torch_without_cuda_is_no_fault_of_the_node():
    mismatch = Mismatch(what="a CPU build", fix="install another", everywhere=True)
    assert judge(Figures(cuda=mismatch)) == Fitness(notes=(mismatch.message,))


@pytest.mark.quick
def test_recovery_actions_that_are_no_broken_gpu():
    contained = GOOD | {"recovery_action": "drain and reset", "remapped": {"pending": 1}}
    found = judge(Figures(gpus_wanted=1, gpus=[contained]))
    assert (found.problems, len(found.notes)) == ((), 2)
    found = judge(Figures(gpus_wanted=1, gpus=[GOOD | {"recovery_action": "recover imex domain"}]))
    assert "nvidia-imex" in found.problems[0]
