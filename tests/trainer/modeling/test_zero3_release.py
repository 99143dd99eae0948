"""Under ZeRO 3, the memory of a weight is gone once DeepSpeed has released it."""

import json

import pytest

from tests.trainer.modeling.test_later_families import V4

pytestmark = pytest.mark.train

# DeepSpeed's defaults would keep all of so small a model gathered.
RELEASE_ALL = {
    "stage3_param_persistence_threshold": 0,
    "stage3_max_reuse_distance": 0,
    "stage3_prefetch_bucket_size": 2000,
}
# Writes, for each forward pass: bytes of released weights, and those of them that are still allocated at its end.
# Gloo's worker thread drops the last gathered weight only after it has woken the caller, so that is waited for.
WATCH = """
import json, os, time, deepspeed
from deepspeed.runtime.zero import partition_parameters
from torch.multiprocessing.reductions import StorageWeakRef
released, free, forward = [], partition_parameters.free_param, deepspeed.DeepSpeedEngine.forward
timeout_s = 10
def allocated():
    return sum(size for storage, size in released if not storage.expired())
def watched_free(parameter):
    released.append((StorageWeakRef(parameter.untyped_storage()), parameter.nbytes))
    free(parameter)
def watched_forward(engine, *arguments, **named):
    released.clear()
    output = forward(engine, *arguments, **named)
    deadline = time.monotonic() + timeout_s
    while (alive := allocated()) and time.monotonic() < deadline:
        time.sleep(0.001)
    with open(os.environ["CIUIC_RUN_DIR"] + "/released.jsonl", "a") as file:
        file.write(json.dumps([sum(size for _, size in released), alive]) + "\\n")
    return output
partition_parameters.free_param, deepspeed.DeepSpeedEngine.forward = watched_free, watched_forward
"""
WITHOUT_HOOKS = """
import ciuic.trainer.engine
ciuic.trainer.engine.free_released_weights = lambda model: None
timeout_s = 0
"""
# As if every gradient bypassed the place where DeepSpeed gathers for the backward pass.
NEVER_GATHERED = "import ciuic.trainer.modeling.zero3_release as module; module._AVAILABLE = None\n"
# Inductor's choice of what to save for the backward pass, without the minutes that its kernels take to compile.
PARTITION_ONLY = """
import torch
compile = torch.compile
torch.compile = lambda *given, **named: compile(*given, **named | {"backend": "aot_eager_decomp_partition"})
"""
FP8 = {"precision": {"dtype": "fp8", "fp8_emulate": True}}
FP32 = {"precision": {"dtype": "fp32"}}


def train(bench, name, sections, before=""):
    """Losses with gradient norms, and the largest share of the released bytes that outlived a forward pass."""
    deepspeed = {"zero_stage": 3, "inline": {"zero_optimization": RELEASE_ALL}} | sections.get(
        "deepspeed", {}
    )
    short = {
        "run": {"steps": 2},
        "data": {"evaluate_interval_steps": 0},
        "batch": {"global_batch_size": 4, "micro_batch_size": 1},
    }
    run = bench(name, **{**short, **sections, "deepspeed": deepspeed})
    run.train(CIUIC_TEST_BEFORE=WATCH + before)
    passes = [json.loads(line) for line in (run.run.path / "released.jsonl").read_text().splitlines()]
    numbers = [(step["loss"], step["grad_norm"]) for step in run.merged().values()]
    return numbers, max(alive / released for released, alive in passes)


def compare(bench, sections, before=""):
    expected, kept = train(bench, "without", sections, WITHOUT_HOOKS + before)
    found, alive = train(bench, "with", sections, before)
    assert kept > 0.03
    assert alive == 0
    assert found == expected


def slow(name, **sections):
    return pytest.param(sections, id=name, marks=pytest.mark.slow)


def zero(**keys):
    return {"inline": {"zero_optimization": RELEASE_ALL | keys}}


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param(FP8, id="fp8"),
        slow("bf16"),
        slow("half", **FP8, memory={"recompute": "half"}, model={"layers": 4}),
        slow("v2", **FP32, model={"family": "deepseek_v2", "balance_loss_weight": 0.01}),
        slow("v3.2", **FP32, model={"family": "deepseek_v32", "index_topk": 8}),
        slow("mtp", **FP8, model={"mtp_loss_weight": 0.3}, memory={"loss_chunk_tokens": 16}),
        slow("expert-parallel", **FP32, deepspeed={"expert_parallel": 2}, world_size=4),
        slow("offload", **FP8, deepspeed={"offload_param": True, "offload_optimizer": True}),
        slow("plain-linear", **FP32, deepspeed=zero(memory_efficient_linear=False)),
        slow("leaves", **FP32, deepspeed=zero(leaf_module={"name_suffixes": ["mlp"]})),
    ],
)
def test_released_weights_are_freed_and_the_numbers_stay(bench, sections):
    compare(bench, sections)


@pytest.mark.slow
def test_released_weights_of_v4_are_freed(bench, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(V4))
    compare(bench, {**FP32, "shape": {"hf_config": str(tmp_path / "config.json")}})


@pytest.mark.slow
def test_a_weight_that_deepspeed_has_not_gathered_for_the_backward_pass_is_fetched(bench):
    compare(bench, FP32, NEVER_GATHERED)


@pytest.mark.slow
@pytest.mark.parametrize("sections", [{}, FP8], ids=["bf16", "fp8"])
def test_compiled_layers_keep_no_weights(bench, sections):
    expected, _ = train(bench, "eager", sections)
    found, alive = train(bench, "compiled", {**sections, "model": {"compile_layers": True}}, PARTITION_ONLY)
    assert alive == 0
    assert found == [pytest.approx(step, rel=2e-2) for step in expected]
