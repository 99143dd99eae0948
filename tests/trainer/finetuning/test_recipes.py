"""The GPU recipes in configs/, scaled down to a tiny model on two CPU ranks."""

import json
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM
from typer.testing import CliRunner

from ciuic.cli.trainer.app import app
from ciuic.config import dump, load
from ciuic.trainer.export import export
from tests.trainer.finetuning.test_against_trainer import conversations
from tests.trainer.modeling.test_precision import FP16_IN_SOFTWARE
from tests.trainer.tiny_published import model_folder

pytestmark = [pytest.mark.train, pytest.mark.slow]
CONFIGS = Path(__file__).parents[3] / "configs"
SMALL = [
    "job.executor=local", "job.gpus_per_node=0", "job.ranks_per_node=2", "batch.global_batch_size=4",
    "batch.sequence_length=160", "memory.loss_chunk_tokens=32", "optimizer.lr=3e-3", "schedule.warmup=2",
    "checkpoint.interval_steps=4", "data.evaluate_interval_steps=4", "batch.micro_batch_size=1",
]  # fmt: skip


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
@pytest.mark.parametrize(
    ("name", "family", "settings"),
    [
        ("r1-distill-qwen-7b", "qwen2", {}),
        (
            "deepseek-v2-lite",
            "deepseek_v2",
            {"q_lora_rank": None, "n_shared_experts": 2, "aux_loss_alpha": 0.001},
        ),
    ],
)
def test_a_recipe_learns_resumes_exactly_and_exports(bench, tmp_path, name, family, settings, dtype):
    model = model_folder(tmp_path / "model", family, dtype="bfloat16", **settings)
    source, data = tmp_path / "chat.jsonl", str(tmp_path / "data")
    source.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in conversations()))
    options = ["--source", str(source), "--tokenizer", str(model), "--validation", "0.2"]
    assert CliRunner().invoke(app, ["prepare-data", data, *options]).exit_code == 0
    overrides = [*SMALL, f"model.init_from={model}", f"data.path={data}", f"precision.dtype={dtype}"]
    run = bench()
    run.run.config.write_text(dump(load(CONFIGS / f"finetune-{name}.toml", overrides)))
    run.train(CIUIC_TEST_BEFORE=FP16_IN_SOFTWARE)
    losses = run.losses()
    assert losses[-1] < losses[0] - 0.3
    run.train(CIUIC_TEST_BEFORE=FP16_IN_SOFTWARE, CIUIC_MAX_STEP="4")
    assert [line["loss"] for line in run.steps(2)] == losses[4:]
    exported = AutoModelForCausalLM.from_pretrained(export(run.run, step=-1, target=None, dtype=dtype).path)
    assert torch.isfinite(exported(torch.arange(8)[None]).logits).all()
