"""The estimate of `check` against the peak of live tensor bytes of real runs on the simulated CUDA device."""

import json

import pytest

from ciuic.config import read_resolved
from ciuic.config.memory.estimate import estimate_memory
from tests.conversation_shards import records_of, write_shards
from tests.matrix import cases

pytestmark = pytest.mark.train

V3 = {
    "vocab_size": 512, "hidden_size": 128, "intermediate_size": 384, "moe_intermediate_size": 64, "layers": 3,
    "attention_heads": 4, "q_lora_rank": 48, "kv_lora_rank": 32, "qk_nope_head_dim": 32, "qk_rope_head_dim": 16,
    "v_head_dim": 32, "routed_experts": 8, "experts_per_token": 2,
}  # fmt: skip
WIDE = V3 | {"hidden_size": 256, "moe_intermediate_size": 128, "routed_experts": 16, "layers": 4}
V2 = V3 | {"family": "deepseek_v2", "q_lora_rank": 0, "shared_experts": 2, "balance_loss_weight": 0.001}
V32 = V3 | {"family": "deepseek_v32", "index_topk": 512, "index_heads": 16, "index_head_dim": 32}
LLAMA = {
    "model_type": "llama", "vocab_size": 512, "hidden_size": 128, "intermediate_size": 448, "num_hidden_layers": 3,
    "num_attention_heads": 8, "num_key_value_heads": 2, "max_position_embeddings": 4096,
}  # fmt: skip
QWEN2 = LLAMA | {"model_type": "qwen2", "vocab_size": 8192, "tie_word_embeddings": True}
QWEN3 = LLAMA | {"model_type": "qwen3", "head_dim": 32}
# DeepSpeed's sizes, scaled down with the models.
SHARDED = {"stage3_prefetch_bucket_size": 50_000, "stage3_param_persistence_threshold": 1000, "stage3_max_reuse_distance": 1_000_000}  # fmt: skip


def case(shape, *, stage=2, ranks=2, micro=1, length=16, zero=None, json=None, deepspeed=None, **sections):
    inline = {**(json or {}), **({"zero_optimization": zero} if zero else {})}
    return {
        "shape": shape,
        "world_size": ranks,
        "batch": {
            "micro_batch_size": micro,
            "global_batch_size": 2 * micro * ranks,
            "sequence_length": length,
        },
        "deepspeed": {
            "zero_stage": stage,
            "reduce_bucket_size": 50_000,
            "inline": inline,
            **(deepspeed or {}),
        },
        **sections,
    }


FP32, FP8 = {"dtype": "fp32"}, {"dtype": "fp8"}
OFFLOAD = {"offload_optimizer": True}
CASES = {
    "state-0": case(WIDE, stage=0, precision=FP32),
    "state-1": case(WIDE, stage=1),
    "state-1-fp32": case(WIDE, stage=1, precision=FP32),
    "state-1-offload": case(WIDE, stage=1, deepspeed=OFFLOAD),
    "state-2": case(WIDE),
    "state-2-fp32": case(WIDE, precision=FP32),
    "state-2-offload": case(WIDE, deepspeed=OFFLOAD),
    "state-2-muon": case(WIDE, optimizer={"name": "muon"}),
    "state-2-experts": case(WIDE, deepspeed={"expert_parallel": 2}),
    "state-3": case(WIDE, stage=3, zero=SHARDED),
    "state-3-defaults": case(WIDE, stage=3),
    "state-3-offload": case(WIDE, stage=3, zero=SHARDED, deepspeed=OFFLOAD | {"offload_param": True}),
    "activations-v3": case(V3, micro=4, length=256),
    "activations-v3-all": case(V3, micro=4, length=256, memory={"recompute": "all"}),
    "activations-llama": case(LLAMA, micro=4, length=256),
    "activations-fp8": case(V3, micro=4, length=256, precision=FP8),
    "activations-experts": case(V2, micro=4, length=256, deepspeed={"expert_parallel": 2}),
    "activations-v32": case(V3 | {"family": "deepseek_v32", "index_topk": 64}, micro=2, length=256),
    "long-v32": case(V32, ranks=1, length=1024, memory={"recompute": "all"}),
    "batched-v32": case(V32, ranks=1, micro=2, length=512, memory={"recompute": "half"}),
    "deep-v32": case(
        V32 | {"layers": 12, "index_heads": 4}, stage=3, length=512, zero=SHARDED, memory={"recompute": "all"}
    ),
    "logits": case(V3 | {"vocab_size": 8192}, micro=2, length=256),
    "logits-chunks": case(QWEN2, micro=2, length=256, memory={"loss_chunk_tokens": 128}),
    "mixed-qwen3-half": case(
        QWEN3 | {"num_hidden_layers": 5}, ranks=1, micro=3, length=192, memory={"recompute": "half"}
    ),
    "mixed-qwen2-3-ranks": case(
        QWEN2, stage=3, ranks=3, length=64, zero=SHARDED | {"stage3_max_live_parameters": 200_000}
    ),
    "mixed-mtp": case(V3 | {"mtp_loss_weight": 0.3, "vocab_size": 4096}, stage=1, micro=2, length=160),
    "mixed-v2-lion-4-ranks": case(V2, ranks=4, length=96, optimizer={"name": "lion"}),
    "mixed-fp16-json": case(
        LLAMA,
        length=128,
        json={"fp16": {"enabled": True, "initial_scale_power": 4}},
        zero={"overlap_comm": False, "reduce_bucket_size": 2e6},
    ),
    "mixed-fp8-offload": case(
        V3 | {"hidden_size": 256}, stage=3, length=128, precision=FP8, deepspeed={"offload_param": True}
    ),
    "mixed-bf16-gradients": case(WIDE, length=64, json={"data_types": {"grad_accum_dtype": "bf16"}}),
    "mixed-experts-3": case(
        WIDE, stage=3, length=128, zero=SHARDED, deepspeed={"expert_parallel": 2}, memory={"recompute": "all"}
    ),
    "mixed-llama-fp32-sgd": case(
        LLAMA, stage=0, ranks=1, micro=2, length=384, precision=FP32, optimizer={"name": "sgd"}
    ),
    "mixed-muon-3": case(
        QWEN3 | {"hidden_size": 256}, stage=3, zero=SHARDED, optimizer={"name": "muon"}, deepspeed=OFFLOAD
    ),
    # The variable-length kernel refuses this head size, so the mask that the estimate assumes is used.
    "mixed-conversations": case(LLAMA | {"head_dim": 20}, micro=2, length=512, conversations=True),
}


def run_of(gpu_bench, folder, sections):
    """Three steps, so that one has optimizer state and ZeRO 3's trace, with an evaluation and a save."""
    shape = sections["shape"]
    if "model_type" in shape:
        (folder / "config.json").write_text(json.dumps(shape))
        shape = {"hf_config": str(folder / "config.json")}
    data = {"evaluate_interval_steps": 2, "evaluate_samples": 1}
    sections = {"run": {"steps": 3}, "data": data, **sections, "shape": shape}
    if sections.pop("conversations", False):
        records = records_of([40 + number * 7 % 90 for number in range(200)])
        data["path"] = str(write_shards(folder / "chat", records, records[:20]))
        data["long_records"] = "truncate"
    return gpu_bench(**sections)


@pytest.mark.timeout(900)  # for the twelve layers of deep-v32
@pytest.mark.parametrize("name", cases(CASES, default=["mixed-mtp"]))
def test_the_estimate_is_within_a_fifth_of_the_peak(gpu_bench, tmp_path, name):
    run = run_of(gpu_bench, tmp_path, CASES[name])
    estimate = estimate_memory(read_resolved(run.run.config))
    run.train()
    measured = max(run.trace().peak(rank=rank) for rank in range(run.world_size))
    assert estimate.device.total == pytest.approx(measured, rel=0.2)


@pytest.mark.slow
def test_the_variable_length_kernel_needs_as_little_as_text_and_less_than_the_estimate(
    gpu_bench, tmp_path, monkeypatch
):
    run = run_of(gpu_bench, tmp_path, case(LLAMA, micro=2, length=512, conversations=True))
    config = read_resolved(run.run.config)
    run.train()
    measured = max(run.trace().peak(rank=rank) for rank in range(run.world_size))
    assert measured < estimate_memory(config).device.total
    monkeypatch.setattr("ciuic.config.memory.estimate.has_local_conversations", lambda _: False)
    assert estimate_memory(config).device.total == pytest.approx(measured, rel=0.2)
