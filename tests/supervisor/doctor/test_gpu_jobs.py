"""What `doctor` says about the driver and about Slurm's default memory."""

import json

import pytest

from ciuic.config import RunConfig, parse
from ciuic.slurm.limits.site import Site, parse_partitions
from ciuic.supervisor.doctor.cuda import cuda_finding
from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.gpus import probe_gpus
from ciuic.supervisor.doctor.slurm import SlurmSeen, judge_slurm
from ciuic.system.cuda_version import CudaSeen, Driver, TorchBuild
from tests.commands import run_ciuic
from tests.system.test_cuda_version import torch_in

CPU, CUDA_13 = TorchBuild(version="2.13.0+cpu"), TorchBuild(version="2.13.0", cuda="13.0")
OLD, NEW = Driver(cuda="12.4", release="550.54"), Driver(cuda="13.1")
# As `scontrol --oneliner show partition` prints them, shortened.
PARTITIONS = """\
PartitionName=cpu Default=YES JobDefaults=(null) DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED TRES=cpu=8
PartitionName=small Default=NO JobDefaults=(null) DefMemPerCPU=500 MaxMemPerNode=UNLIMITED TRES=cpu=96,gres/gpu=8
PartitionName=large Default=NO JobDefaults=DefMemPerGPU=120000 DefMemPerNode=UNLIMITED TRES=cpu=96,gres/gpu=8
"""


@pytest.mark.parametrize(
    ("torch", "driver", "job", "state"),
    [
        (CUDA_13, OLD, {}, State.FAIL),
        (CUDA_13, OLD, {"executor": "slurm"}, State.WARN),  # a login node's driver
        (CUDA_13, OLD, {"command": ["python"]}, State.WARN),
        (CUDA_13, OLD, None, State.WARN),
        (CUDA_13, NEW, {}, State.OK),
        (CUDA_13, None, {"executor": "slurm"}, State.SKIPPED),
        (CPU, None, {"executor": "slurm"}, State.FAIL),
        (CPU, NEW, None, State.WARN),
        (CPU, None, None, State.SKIPPED),
        (None, OLD, {}, State.SKIPPED),
    ],
)
def test_a_mismatch_fails_where_it_is_certain(monkeypatch, torch, driver, job, state):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    config = None if job is None else RunConfig.model_validate({"job": {"gpus_per_node": 1, **job}})
    assert cuda_finding(CudaSeen(torch=torch, driver=driver), config).state is state


def test_doctor_tells_what_to_do_about_an_old_driver(gpus, corpus, tmp_path):
    gpus.say({"cuda": 12040})
    (tmp_path / "site").mkdir()
    environment = torch_in(tmp_path / "site", "13.0")
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(f'[run]\nsteps = 1\n[job]\ngpus_per_node = 1\n[data]\npath = "{corpus}"\n')
    done = run_ciuic("doctor", "--json", "--config", recipe, "--root", tmp_path, env=environment)
    found = {finding["id"]: finding for finding in json.loads(done.stdout)["findings"]}["machine.cuda"]
    assert (done.returncode, found["state"]) == (1, "fail")
    assert "cu126" in found["fix"]
    assert "580" in found["fix"]


@pytest.mark.parametrize(
    ("cluster", "job", "state", "words"),
    [
        ({"DefMemPerNode": "UNLIMITED"}, {}, State.OK, "no default limit"),
        ({"DefMemPerCPU": "1000"}, {}, State.WARN, "93.8 GiB"),
        ({"DefMemPerCPU": "4000"}, {}, State.OK, "375.0 GiB"),
        ({"DefMemPerCPU": "4000"}, {"cpus_per_node": 0}, State.WARN, "3.9 GiB"),
        ({"DefMemPerNode": "16384"}, {}, State.WARN, "DefMemPerNode=16384"),
        ({"DefMemPerNode": "16384"}, {"sbatch": {"mem": "0"}}, State.OK, "--mem=0"),
        ({"DefMemPerNode": "16384"}, {"command": ["python"]}, State.WARN, "16.0 GiB"),
        ({"DefMemPerCPU": "4000"}, {"partition": "large,small"}, State.WARN, "DefMemPerCPU=500"),
        ({"DefMemPerCPU": "100"}, {"partition": "large"}, State.OK, "DefMemPerGPU=120000"),
        ({"DefMemPerNode": "UNLIMITED"}, None, State.WARN, "DefMemPerCPU=500"),
    ],
)
def test_the_default_memory_is_compared_with_the_need(corpus, cluster, job, state, words):
    """The model's snapshots take 176 GiB on its one node."""
    sections = {
        "run": {"steps": 1},
        "job": {
            "executor": "slurm",
            "gpus_per_node": 8,
            "ranks_per_node": 8,
            "cpus_per_node": 96,
            **(job or {}),
        },
        "data": {"path": str(corpus)},
        "model": {"preset": "v2-lite"},
        "batch": {"global_batch_size": 32},
        "deepspeed": {"zero_stage": 3},
    }
    config = None if job is None else parse(sections, source="recipe", bases=[])
    site = Site(config=cluster, partitions=parse_partitions(PARTITIONS))
    findings = judge_slurm(SlurmSeen(site=site), config)
    (found,) = [finding for finding in findings if finding.id == "slurm.memory"]
    assert (found.state, words in found.what) == (state, True), found
    assert ('mem = "0"' in found.fix) == (state is State.WARN)


@pytest.mark.parametrize(
    ("figures", "state", "words"),
    [
        ([{}, {"handle": -4}], State.OK, "check: 1"),  # another job's GPU
        ([{}, {"handle": -15}], State.WARN, "GPU 1"),
        ([{"init": -18}], State.WARN, "mismatch"),
        ([{"init": -9}], State.SKIPPED, "no NVIDIA GPU"),
    ],
)
def test_doctor_names_a_broken_gpu_or_driver(gpus, figures, state, words):
    gpus.say(*figures)
    found = probe_gpus()
    assert found.state is state
    assert words in found.what
