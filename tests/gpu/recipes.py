"""The GPU recipes in configs/ and the two published DeepSpeed files, scaled down to seconds."""

import json
import tomllib

from tests.config.test_deepspeed import FP8_ZERO3, FP16_ZERO2
from tests.gpu.device import DEVICE, REPOSITORY
from tests.trainer.tiny_published import TEXT, model_folder

RECIPES = {
    path.stem: path
    for path in sorted(REPOSITORY.glob("configs/*.toml"))
    if tomllib.loads(path.read_text()).get("job", {}).get("gpus_per_node")
}
DEEPSPEED_FILES = {"fp8-zero3.json": FP8_ZERO3, "fp16-zero2.json": FP16_ZERO2}
STEPS, SAVED = 5, 3

# Head sizes and the numbers of experts stay: they decide which kernels run.
_SHAPE = {
    "hidden_size": 64,
    "intermediate_size": 128,
    "moe_intermediate_size": 32,
    "layers": 2,
    "attention_heads": 2,
    "q_lora_rank": 32,
    "kv_lora_rank": 32,
}
# DeepSpeed's sizes shrink with the model, or it would keep all weights gathered and reduce them in one bucket.
_BUCKET = 4096
_ZERO3 = {
    "stage3_param_persistence_threshold": 100,
    "stage3_max_reuse_distance": 0,
    "stage3_prefetch_bucket_size": _BUCKET,
}
_PUBLISHED = {
    "deepseek-ai/DeepSeek-V2-Lite": {
        "model_type": "deepseek_v2",
        "q_lora_rank": None,
        "aux_loss_alpha": 0.001,
    },
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-7B": {"model_type": "qwen2"},
}


def scaled_down(name, folder, corpus):
    """(recipe, overrides) for a name in RECIPES or DEEPSPEED_FILES; what else is needed is written to `folder`."""
    settings = {
        "job.executor": "local",
        "job.nodes": 1,
        "job.spare_nodes": 0,
        "node.compare_s": 0,
        "job.gpus_per_node": DEVICE.ranks,
        "job.ranks_per_node": DEVICE.ranks,
        "job.cpus_per_node": DEVICE.ranks,
        "run.steps": STEPS,
        "checkpoint.interval_steps": SAVED,
        "schedule.warmup": 1,
        "optimizer.lr": 3e-3,
        "data.path": str(corpus),
        "data.evaluate_interval_steps": 2,
        "data.evaluate_samples": 4,
    }
    if name in DEEPSPEED_FILES:
        recipe, more = _around_json(DEEPSPEED_FILES[name], folder)
    else:
        recipe, more = RECIPES[name], _smaller(tomllib.loads(RECIPES[name].read_text()), folder)
    return recipe, [f"{key}={json.dumps(value)}" for key, value in (settings | more).items()]


def _around_json(document, folder):
    """The file stays as published. The experts exceed the size below which DeepSpeed does not shard weights."""
    (folder / "deepspeed.json").write_text(json.dumps(document))
    (recipe := folder / "recipe.toml").write_text('[deepspeed]\nconfig = "deepspeed.json"\n')
    more = {f"model.{key}": value for key, value in (_SHAPE | {"routed_experts": 32}).items()}
    if "train_batch_size" in document:
        return recipe, more | {"batch.sequence_length": 8}
    return recipe, more | _batch(32)


def _smaller(recipe, folder):
    more = {"memory.loss_chunk_tokens": 48, "deepspeed.reduce_bucket_size": _BUCKET}
    if recipe["deepspeed"]["zero_stage"] == 3:
        more |= {f"deepspeed.inline.zero_optimization.{key}": value for key, value in _ZERO3.items()}
    if "init_from" not in recipe["model"]:
        return more | _batch(32) | {f"model.{key}": value for key, value in _SHAPE.items()}
    model = model_folder(folder / "model", dtype="bfloat16", **_PUBLISHED[recipe["model"]["init_from"]])
    return (
        more
        | _batch(64)
        | {"model.init_from": str(model), "data.path": str(_chats(model, folder)), "run.epochs": 0}
    )


def _batch(length):
    return {
        "batch.global_batch_size": 4 * DEVICE.ranks,
        "batch.micro_batch_size": 2,
        "batch.sequence_length": length,
    }


def _chats(model, folder):
    from typer.testing import CliRunner

    from ciuic.cli.trainer.app import app

    words = TEXT.split()
    turns = [
        [
            {"role": "user", "content": words[n % len(words)]},
            {"role": "assistant", "content": words[n % 7 + 3]},
        ]
        for n in range(200)
    ]
    source, data = folder / "chats.jsonl", folder / "data"
    source.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in turns))
    options = ["--source", str(source), "--tokenizer", str(model), "--validation", "0.2"]
    done = CliRunner().invoke(app, ["prepare-data", str(data), *options])
    assert done.exit_code == 0, done.output
    return data
