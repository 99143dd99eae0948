"""Requests for GPUs and memory that `check` and `submit` warn of."""

import pytest

from ciuic.cli.launch.recipe_warnings import doubts
from ciuic.config import RunConfig

EIGHT = {"executor": "slurm", "gpus_per_node": 8, "ranks_per_node": 8}


def warnings_of(job, dtype="bf16"):
    config = RunConfig.model_validate({"job": EIGHT | job, "precision": {"dtype": dtype}})
    return [str(line) for line in doubts(config)]


@pytest.mark.parametrize(
    ("job", "dtype", "words"),
    [
        ({"sbatch": {"gres": "gpu:a100:8"}}, "fp8", "A100, which has no hardware for fp8; use bf16"),
        ({"sbatch": {"constraint": "l40|a800"}}, "fp8", "A800"),
        ({"partition": "gpu-v100"}, "bf16", "use fp16"),
        ({"sbatch": {"gres": "gpu:h100:4"}}, "bf16", "is 4 here"),
        ({"sbatch": {"gres": "nvme:1,gpu:2"}}, "bf16", "is 2 here"),
        ({"sbatch": {"mem": "64GiB"}}, "bf16", '"64GiB" is not a size'),
        ({"sbatch": {"mem_per_gpu": "1.5T"}}, "bf16", '"1.5T" is not a size'),
        ({"sbatch": {"mem": "0", "mem-per-cpu": "4G"}}, "bf16", "only one of mem, mem-per-cpu"),
        ({"ranks_per_node": 1}, "bf16", "only 1 of the 8 GPUs"),
        ({"gpu_memory_gib": 81920}, "bf16", "not MiB"),
    ],
)
def test_a_contradiction_is_named(job, dtype, words):
    (line,) = warnings_of(job, dtype)
    assert words in line


@pytest.mark.parametrize(
    ("job", "dtype"),
    [
        ({"sbatch": {"gres": "gpu:h100:8", "mem": "0"}}, "fp8"),
        ({"sbatch": {"gres": "gpu:v100:4,gpu:t4:4", "mem": "500gb"}}, "fp16"),
        ({"sbatch": {"gres": "gpu:4090:8"}}, "fp8"),
        ({"ranks_per_node": 1, "partition": "v100", "command": ["true"]}, "bf16"),
    ],
)
def test_a_sound_request_has_no_warning(job, dtype):
    assert not warnings_of(job, dtype)


@pytest.mark.parametrize(
    ("figures", "words"),
    [([{}], "1 GPU"), ([{}] + [{"handle": -4}] * 7, "1 GPU"), ([{"init": -18}], "mismatch"), ([{}] * 8, "")],
)
def test_a_local_run_is_compared_with_the_gpus_of_this_machine(gpus, monkeypatch, figures, words):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    gpus.say(*figures)
    found = warnings_of({"executor": "local"})
    assert [words in line for line in found] == [True] * bool(words), found
