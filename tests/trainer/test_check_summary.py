"""What `check` and `submit` print about a fine-tuning recipe."""

import contextvars
import json

import pytest
import typer
from typer.testing import CliRunner

from ciuic.cli.launch.app import mount
from tests.trainer.tiny_published import model_folder


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Without a tokenizer, so that it accepts the byte corpus."""
    folder = model_folder(tmp_path_factory.mktemp("model"))
    for path in folder.glob("tokenizer*"):
        path.unlink()
    return folder


@pytest.fixture
def ciuic(tmp_path, model, corpus):
    document = {
        "comment": "ignored",
        "gradient_accumulation_steps": 2,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": 100}},
    }
    (tmp_path / "ds.json").write_text(json.dumps(document))
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(
        f'run.steps = 1e3\nmodel.init_from = "{model}"\ndata.path = "{corpus}"\ndeepspeed.config = "ds.json"'
        "\noptimizer.lr = 2e-5"
    )
    app = typer.Typer()
    mount(app)

    def run(*words, lang="en"):
        result = contextvars.copy_context().run(
            CliRunner().invoke, app, [*words, str(recipe), "--lang", lang]
        )
        assert result.exit_code == 0, result.output
        return result

    return run


def test_check_prints_the_resulting_settings(ciuic, model, tmp_path):
    from safetensors.torch import load_file

    weights = sum(tensor.numel() for tensor in load_file(model / "model.safetensors").values())
    lines = {line.strip() for line in ciuic("check").stdout.splitlines()}
    assert lines >= {
        f"model: llama, {weights:,} parameters",
        "precision: fp32",
        "batch: 16 sequences of 128 tokens (micro-batch 8 × accumulation 2 × ranks 1)",
        "learning rate: 2e-05",
        "schedule: constant, log warm-up over 100 steps, final rate 2e-05",
    }
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(recipe.read_text().replace("init_from", "hf_config").replace("optimizer.lr = 2e-5", ""))
    assert "学习率：0.003（默认值）" in ciuic("check", lang="zh").stdout


@pytest.mark.parametrize("command", [["check"], ["submit", "--dry-run"]])
def test_warnings(ciuic, command):
    assert "warm-up of 100 steps does not end" in ciuic(*command, "--set", "run.steps=50").stderr
    assert "警告：deepspeed.comment：不起作用" in ciuic(*command, lang="zh").stderr


def test_check_states_the_share_of_fp8_only_for_fp8(ciuic):
    fp8 = ("check", "--set", "precision.dtype=fp8")
    assert "of the matrix FLOPs; attention scores and the output head do not" in ciuic(*fp8).output
    assert "占矩阵运算量" in ciuic(*fp8, lang="zh").output
    assert "FP8" not in ciuic("check").output
