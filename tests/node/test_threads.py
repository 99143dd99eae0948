"""The number of compute threads of each worker."""

import math
import os
import sys

import pytest

from ciuic.agent.workers import launch
from ciuic.node.threads import cpu_quota
from tests.trials import config_of

ON_SLURM = {"executor": "slurm", "gpus_per_node": 4, "ranks_per_node": 4}


@pytest.mark.parametrize(
    ("job", "environment", "bound", "quota", "expected"),
    [
        ({}, {}, (), math.inf, (24,) * 4),
        ({}, {}, ("0-47", "0-47", "0-47", "48-59"), math.inf, (16, 16, 16, 12)),
        ({}, {}, ("0", "0", "0", "0"), math.inf, (1,) * 4),
        ({"cpus_per_node": 32}, {}, (), math.inf, (8,) * 4),
        ({}, {"SLURM_CPUS_ON_NODE": "8"}, (), math.inf, (2,) * 4),
        ({}, {}, (), 12.5, (3,) * 4),
        ({"executor": "local", "nodes": 2}, {}, (), math.inf, (12,) * 4),
        ({"gpus_per_node": 0}, {}, (), math.inf, ()),
        ({}, {"OMP_NUM_THREADS": "1"}, (), math.inf, ()),
        ({"environment": {"OMP_NUM_THREADS": "3"}}, {}, (), math.inf, ()),
    ],
)
def test_gpu_workers_share_the_cpus_of_the_job(monkeypatch, job, environment, bound, quota, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(96)))
    monkeypatch.setattr(launch, "cpu_quota", lambda: quota)
    assert launch.threads_of(config_of(job=ON_SLURM | job), environment, bound) == expected


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/job/step", {"job/cpu.max": "400000 100000", "job/step/cpu.max": "max 100000"}, 4),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        (
            "5:memory:/docker/a\n4:cpu,cpuacct:/docker/a",
            {"cpu,cpuacct/cpu.cfs_quota_us": "250000", "cpu,cpuacct/cpu.cfs_period_us": "100000"},
            2.5,
        ),
        ("4:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, math.inf),
    ],
)
def test_the_quota_of_the_control_groups(tmp_path, groups, files, expected):
    tree = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {"proc/self/cgroup": groups}
    for name, text in tree.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert cpu_quota(tmp_path) == expected


def test_the_agent_hands_the_number_to_its_worker(start, monkeypatch):
    cpus = math.floor(min(len(os.sched_getaffinity(0)), cpu_quota()))
    if cpus < 2:
        pytest.skip("needs two CPUs")
    monkeypatch.delenv("OMP_NUM_THREADS")
    command = [sys.executable, "-c", "import os; open('seen', 'w').write(os.environ['OMP_NUM_THREADS'])"]
    node = {"preflight": False, "bind_cpus": False}
    trial = start(config_of(command=command, job={"gpus_per_node": 1}, node=node))
    trial.end()
    assert (trial.run.path / "seen").read_text() == str(cpus)
