"""The communication estimate of the performance guide: its formula against DeepSpeed, its table against the recipes."""

import pytest

from ciuic.cli.launch.memory import MemoryReport
from ciuic.config import load
from ciuic.config.memory.capacity import GIB
from ciuic.config.memory.estimate import estimate_memory
from ciuic.config.models.size import parameter_count
from tests.config.models.recipes import write_data, write_model
from tests.config.models.test_check import QWEN_7B, V2_LITE
from tests.gpu.device import REPOSITORY
from tests.gpu.recipes import RECIPES

# The 16-node model at about 1/64 of its width. DeepSpeed's default sizes, which decide what stays gathered, shrink too.
NARROW = {
    "hidden_size": 64, "intermediate_size": 192, "moe_intermediate_size": 24, "layers": 30, "dense_layers": 1,
    "attention_heads": 4, "q_lora_rank": 24, "kv_lora_rank": 8, "qk_nope_head_dim": 16, "qk_rope_head_dim": 8,
    "v_head_dim": 16, "routed_experts": 64, "experts_per_token": 6, "vocab_size": 2020,
}  # fmt: skip
SIZES = {
    "param_persistence_threshold": 1e5,
    "max_reuse_distance": 1e9,
    "max_live_parameters": 1e9,
    "prefetch_bucket_size": 5e7,
}
ZERO3 = {"zero_optimization": {f"stage3_{key}": int(size / 64**2) for key, size in SIZES.items()}}
PUBLISHED = {
    "finetune-r1-distill-qwen-7b": ("qwen2", QWEN_7B),
    "finetune-deepseek-v2-lite": ("deepseek_v2", V2_LITE),
}


def bytes_per_parameter(stage, micro_batches):
    return {1: 10, 2: 8 * micro_batches + 2, 3: 8 * micro_batches}[stage]


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_fits_and_has_its_documented_traffic(tmp_path, corpus, name):
    settings = [f"data.path={corpus}", "model.vocab_size=129280"]
    if name in PUBLISHED:
        family, shape = PUBLISHED[name]
        model = write_model(tmp_path / "model", family, max_position_embeddings=131072, **shape)
        settings = [f"data.path={write_data(tmp_path / 'data')}", f"model.init_from={model}", "run.steps=99"]
    config = load(RECIPES[name], [*settings, "job.gpu_memory_gib=80"])
    assert not list(MemoryReport(config).warnings())
    assert (config.precision.dtype, config.deepspeed.expert_parallel, config.deepspeed.settings()) == (
        "bf16",
        1,
        {},
    )

    ranks, stage = config.job.nodes * config.job.ranks_per_node, config.deepspeed.zero_stage
    parameters, passes = parameter_count(config).total, config.batch.accumulation_steps(ranks)
    sent = parameters * bytes_per_parameter(stage, passes) * (ranks - 1) / ranks
    memory = estimate_memory(config).device.total
    row = f"| `{name}` | {parameters / 1e9:.1f} | {ranks} | {stage} | {passes} | {sent / 1e9:.0f} | {memory / GIB:.0f} |"
    for language in ("en", "zh"):
        assert row in (REPOSITORY / f"docs/{language}/reference/performance.md").read_text().splitlines(), row


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.timeout(900)
@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("stage", [1, 2, 3])
def test_deepspeed_sends_what_the_formula_says(gpu_bench, stage, passes):
    run = gpu_bench(
        run={"steps": 3},
        batch={"global_batch_size": 2 * passes, "micro_batch_size": 1},
        precision={"dtype": "bf16"},
        memory={"recompute": "all"},
        deepspeed={"zero_stage": stage, "inline": ZERO3 if stage == 3 else {}},
        model=NARROW if stage == 3 else {},
    )
    run.train()
    sent = sum(
        event["bytes"] * (2 if event["name"].startswith("allreduce") else 1)
        for event in run.trace().select("nccl", rank=0, step=2)
        if event["phase"] in {"forward", "backward", "optimizer"}
    )
    parameters = parameter_count(load(run.run.config)).total
    assert sent / parameters == pytest.approx(bytes_per_parameter(stage, passes), rel=0.05)
