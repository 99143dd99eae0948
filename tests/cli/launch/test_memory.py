"""What `check` and `submit` say about memory."""

import json
import subprocess
import sys

import pytest

from ciuic.cli.launch.memory import MemoryReport
from ciuic.config import dump, parse
from ciuic.config.memory.blocks import Network
from ciuic.config.memory.capacity import GIB, named_gpu, requested_memory
from ciuic.config.memory.estimate import Unknown, estimate_memory
from ciuic.config.models.size import count
from ciuic.config.sections.job import Job
from ciuic.messages import code_of
from tests.commands import run_ciuic


@pytest.fixture
def recipe(corpus, tmp_path):
    """DeepSeek-V2-Lite, 15.7 billion parameters, on one node of eight GPUs."""

    def make(**changes):
        sections = {
            "run": {"steps": 10},
            "job": {"executor": "slurm", "gpus_per_node": 8, "ranks_per_node": 8, "gpu_memory_gib": 80},
            "data": {"path": str(corpus)},
            "model": {"preset": "v2-lite"},
            "batch": {"global_batch_size": 256, "micro_batch_size": 1, "sequence_length": 4096},
            "memory": {"recompute": "all", "loss_chunk_tokens": 1024},
            "deepspeed": {"zero_stage": 3},
        }
        merged = {name: sections.get(name, {}) | changes.get(name, {}) for name in sections | changes}
        return parse(merged, source="recipe", bases=[tmp_path])

    return make


def warned(config):
    return {code_of(line.args["what"]): line for line in MemoryReport(config).warnings()}


@pytest.mark.parametrize(
    ("changes", "code", "words"),
    [
        ({"deepspeed": {"zero_stage": 1}}, "gpu_exceeded", "deepspeed.zero_stage = 2"),
        ({"job": {"gpu_memory_gib": 24}}, "gpu_exceeded", "of 24 GiB (job.gpu_memory_gib)"),
        (
            {"batch": {"micro_batch_size": 8}, "memory": {"recompute": "none"}},
            "gpu_exceeded",
            'memory.recompute = "all"',
        ),
        (
            {"job": {"gpu_memory_gib": 0, "sbatch": {"gres": "gpu:a30:8"}}},
            "gpu_exceeded",
            "of 24 GiB (assumed for a30)",
        ),
        ({"job": {"sbatch": {"mem": "64G"}}}, "host_exceeded", "requests 64.0 GiB (--mem=64G)"),
    ],
)
def test_what_will_not_fit_is_warned_of(recipe, changes, code, words):
    found = warned(recipe(**changes))
    assert list(found) == [f"memory.{code}"]
    assert words in found[f"memory.{code}"]


def test_the_advice_names_only_what_helps_and_is_allowed(recipe):
    def advice(**changes):
        return warned(recipe(**changes))["memory.gpu_exceeded"].partition("Try: ")[2]

    offloaded = {"offload_optimizer": True, "offload_param": True}
    huge = {"model": {"preset": "v3"}, "job": {"nodes": 32, "gpu_memory_gib": 40}, "deepspeed": offloaded}
    assert advice(**huge).startswith("deepspeed.expert_parallel = 8")
    assert "more GPUs" not in advice(**huge)
    assert "expert_parallel" not in advice(**huge | {"model": {"preset": "v3", "compile_layers": True}})
    alone = {"gpus_per_node": 1, "ranks_per_node": 1, "gpu_memory_gib": 24}
    assert "zero_stage" not in advice(job=alone, deepspeed={"zero_stage": 2})
    assert "grad_accum_dtype" in advice(job=alone, deepspeed={"zero_stage": 2, "offload_optimizer": True})
    assert "offload_param" in advice(job=alone, deepspeed={"offload_optimizer": True})


def test_a_recipe_that_fits_has_no_warning_and_a_tight_one_has(recipe):
    assert not warned(recipe(job={"sbatch": {"mem": "0"}}))
    need = estimate_memory(recipe()).device.total / GIB
    assert list(warned(recipe(job={"gpu_memory_gib": need * 1.05}))) == ["memory.gpu_tight"]


def test_a_local_run_is_compared_with_this_machine(recipe, gpus):
    gpus.say(*[{}] * 8)
    found = warned(recipe(job={"executor": "local", "gpu_memory_gib": 0}, model={"preset": "v3"}))
    assert "of 80 GiB (as on this machine)" in found["memory.gpu_exceeded"]
    assert "memory.machine_exceeded" in found


def test_the_state_is_that_of_the_zero_paper_with_float32_gradients(recipe):
    """Per parameter: 2 bytes of weights, 4 of gradients and 12 of optimizer state."""
    parameters = count(recipe().model, 102400).total
    for stage, each in ((2, 2 + 16 / 8), (3, 18 / 8)):
        state = estimate_memory(recipe(deepspeed={"zero_stage": stage})).device.state
        assert state == pytest.approx(each * parameters, rel=1e-3)


def test_host_memory_counts_snapshots_offloading_and_building(recipe):
    parameters = count(recipe().model, 102400).total
    assert estimate_memory(recipe()).node == pytest.approx(12 * parameters, rel=0.05)
    offloaded = recipe(deepspeed={"offload_optimizer": True})
    assert estimate_memory(offloaded).node == pytest.approx((12 + 20) * parameters, rel=0.05)
    whole_on_each_rank = recipe(deepspeed={"zero_stage": 2})
    assert estimate_memory(whole_on_each_rank).node == pytest.approx(8 * 4 * parameters, rel=0.05)


@pytest.mark.parametrize("shape", [{"preset": "v3", "mtp_loss_weight": 0.3}, {"preset": "v3.2"}, {}])
def test_the_blocks_hold_all_parameters(recipe, shape):
    config = recipe(model=shape)
    blocks = Network(config, 1000, packed=False).blocks()
    total = sum(sum(block.weights) for block in blocks)
    assert total == pytest.approx(count(config.model, 1000).total, rel=1e-6)


def test_a_deepspeed_json_counts_and_what_is_not_modelled_is_unknown(recipe, tmp_path):
    def with_json(**zero):
        (tmp_path / "ds.json").write_text(json.dumps({"bf16": {"enabled": True}, "zero_optimization": zero}))
        return recipe(deepspeed={"config": "ds.json"})

    plain = estimate_memory(with_json(stage=3, reduce_bucket_size="auto")).device
    assert estimate_memory(with_json(stage=3, reduce_bucket_size=2e9)).device.buffers > plain.buffers + 7e9
    assert (
        estimate_memory(with_json(stage=3, offload_optimizer={"device": "cpu"})).device.state
        < plain.state / 8
    )
    assert isinstance(estimate_memory(with_json(stage=3, reduce_bucket_size=[1])), Unknown)
    unknown = with_json(stage=3, zero_hpz_partition_size=8)
    assert isinstance(estimate_memory(unknown), Unknown)
    (line,) = MemoryReport(unknown).lines()
    assert "unknown" in line
    assert "zero_hpz_partition_size" in line
    assert not warned(unknown)


@pytest.mark.parametrize(
    ("job", "gib"),
    [
        ({"sbatch": {"gres": "gpu:nvidia_h100_80gb_hbm3:8"}}, 80),
        ({"sbatch": {"gres": "gpu:A100-SXM4-40GB:4"}}, 40),
        ({"sbatch": {"constraint": "a100&mem512gb"}}, 80),
        ({"sbatch": {"constraint": "h200|a40|a100"}}, 48),
        ({"sbatch": {"gpus_per_node": "l40s:4"}}, 48),
        ({"sbatch": {"gres": "gpu:a100_3g.20gb:1"}}, 20),
        ({"sbatch": {"gres": "gpu:v100:16"}}, 32),
        ({"partition": "gpu-h20"}, 96),
        ({"partition": "gpuA100x4", "sbatch": {"constraint": "ib"}}, 80),
        ({"partition": "gh200"}, 96),
        ({"partition": "general4"}, None),
        ({"sbatch": {"gres": "gpu:8"}}, None),
    ],
)
def test_gpu_types(job, gib):
    found = named_gpu(Job(**job))
    assert (found and found.size / GIB) == gib


@pytest.mark.parametrize(
    ("sbatch", "gib"),
    [
        ({"mem": "2048"}, 2),
        ({"mem": "1T"}, 1024),
        ({"mem": "64gb"}, 64),
        ({"mem_per_cpu": "4G"}, 48),
        ({"mem-per-gpu": "100G"}, 200),
        ({"mem": "0"}, None),
        ({"mem": "much"}, None),
    ],
)
def test_memory_requests(sbatch, gib):
    size = requested_memory(Job(sbatch=sbatch, cpus_per_node=12, gpus_per_node=2)).size
    assert (size and size / GIB) == gib


def test_check_and_submit_warn_without_torch(recipe, tmp_path):
    path = tmp_path / "recipe.toml"
    path.write_text(dump(recipe(deepspeed={"zero_stage": 1})))
    command = [sys.executable, "-X", "importtime", "-m", "ciuic", "check", path]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "GPU memory per rank: about " in done.stdout
    assert "host memory: about " in done.stdout
    assert "will not fit in GPU memory" in done.stderr
    assert "torch" not in {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "显存不足" in run_ciuic("submit", path, "--dry-run", "--lang", "zh", cwd=tmp_path).stderr
