"""`check` shows that every model in the table of docs/en/reference/models.md fits the hardware that is stated there."""

import json
import re
from pathlib import Path

import pytest
import tomli_w

from ciuic.cli.launch.memory import MemoryReport
from ciuic.config import load
from ciuic.config.models.settings import FAMILIES
from ciuic.config.models.size import parameter_count
from ciuic.config.pretrained import _keys_of
from ciuic.config.sections.model import PRESETS, Model
from ciuic.states import ExitCode
from tests.commands import run_ciuic

PAGE = Path(__file__).parents[3] / "docs/en/reference/models.md"
TABLE = PAGE.read_text().partition("## Supported models")[2].partition("\n#")[0]
ROWS = [line.strip("| ").split(" | ") for line in TABLE.splitlines() if line.startswith("|")][2:]


def mixture(preset, **changes):
    shape = Model().model_dump() | PRESETS[preset] | changes
    keys = _keys_of(shape["family"])
    return {"model_type": shape["family"], **{names[0]: shape[key] for key, (names, _) in keys.items()}}


def dense(family, *sizes, **more):
    keys = (
        "vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
    )
    return {"model_type": family, **dict(zip(keys.split(), sizes, strict=True)), **more}


# The published shapes. The table's parameter counts guard against a wrong number here.
MODELS = {
    "DeepSeek-V2-Lite": mixture("v2-lite"),
    "DeepSeek-V2, Coder-V2": mixture(
        "v2-lite", hidden_size=5120, intermediate_size=12288, moe_intermediate_size=1536, layers=60,
        attention_heads=128, q_lora_rank=1536, routed_experts=160,
    ),
    "Moonlight": mixture("v2-lite", family="deepseek_v3", vocab_size=163840, intermediate_size=11264),
    "DeepSeek-V3, R1": mixture("v3"),
    "Kimi-K2": mixture(
        "v3", vocab_size=163840, dense_layers=1, attention_heads=64, routed_experts=384, expert_groups=1,
        groups_per_token=1,
    ),
    "DeepSeek-V3.2": mixture("v3.2"),
    "SmolLM2": dense("llama", 49152, 2048, 8192, 24, 32, 32, tie_word_embeddings=True),
    "DeepSeek-Coder": dense("llama", 32256, 7168, 19200, 62, 56, 8),
    "DeepSeek-LLM": dense("llama", 102400, 8192, 22016, 95, 64, 8),
    "R1-Distill-Llama": dense("llama", 128256, 8192, 28672, 80, 64, 8),
    "R1-Distill-Qwen": dense("qwen2", 152064, 5120, 27648, 64, 40, 8),
    "R1-0528-Qwen3": dense("qwen3", 151936, 4096, 12288, 36, 32, 8),
}  # fmt: skip
V4 = mixture("v3", family="deepseek_v4", hidden_size=4096, layers=43)  # with the experts of V4-Flash


@pytest.fixture
def recipe(corpus, tmp_path):
    """The settings that the page states above its table."""

    def write(settings, gpus=256, gib=80, experts=1, key="init_from"):
        (tmp_path / "config.json").write_text(json.dumps(settings))
        (tmp_path / "model.safetensors").touch()
        per_node = min(gpus, 8)
        sections = {
            "run": {"steps": 1000},
            "job": {
                "executor": "slurm", "nodes": gpus // per_node, "gpus_per_node": per_node, "ranks_per_node": per_node,
                "gpu_memory_gib": gib, "sbatch": {"mem": "1T"}, "time_limit_min": 600,
            },
            "data": {"path": str(corpus)},
            "model": {key: str(tmp_path)},
            "batch": {"global_batch_size": gpus, "micro_batch_size": 1, "sequence_length": 4096},
            "optimizer": {"lr": 1e-5},
            "memory": {"recompute": "all", "loss_chunk_tokens": 1024},
            "deepspeed": {"zero_stage": 3, "expert_parallel": experts},
        }  # fmt: skip
        (tmp_path / "recipe.toml").write_text(tomli_w.dumps(sections))
        return tmp_path / "recipe.toml"

    return write


def test_the_table_has_every_family_but_v4():
    assert [row[0] for row in ROWS] == list(MODELS)
    assert {row[1].strip("`") for row in ROWS} == set(FAMILIES) - {"deepseek_v4"}


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
def test_a_listed_model_fits(recipe, row):
    name, family, billions, hardware, experts, gib = row
    config = load(recipe(MODELS[name], *map(int, re.findall(r"\d+", hardware)), int(experts)))
    assert config.model.family == family.strip("`")
    assert parameter_count(config).total / 1e9 == pytest.approx(float(billions), rel=0.01)
    report = MemoryReport(config)
    assert list(report.warnings()) == []
    assert float(re.search(r"about ([\d.]+) GiB", next(report.lines()))[1]) == pytest.approx(int(gib), abs=1)


@pytest.mark.parametrize(
    ("command", "key", "setting", "words"),
    [
        ("check", "init_from", "job.sbatch.mem='2T'", "8256.0 GiB per node; limit: 2048.0 GiB (--mem=2T)"),
        ("submit", "init_from", "job.sbatch.mem='0'", "limit: 4096.0 GiB (assumed"),
        ("check", "hf_config", "deepspeed.zero_stage=2", "limit: 1024.0 GiB"),
    ],
)
def test_v4_is_refused_if_its_ranks_cannot_hold_it(recipe, tmp_path, command, key, setting, words):
    done = run_ciuic(command, recipe(V4, key=key), "--set", setting, cwd=tmp_path)
    assert done.returncode == ExitCode.CONFIG
    assert f"model.{key}: every rank holds all of DeepSeek-V4" in done.stderr
    assert words in done.stderr


def test_quantized_v4_is_refused_with_the_limit_that_a_conversion_would_meet(recipe):
    done = run_ciuic("check", recipe(V4 | {"quantization_config": {"quant_method": "fp8"}}))
    assert done.returncode == ExitCode.CONFIG
    assert "more than 1 TB" in done.stderr


@pytest.mark.parametrize(("layers", "key"), [(2, "init_from"), (43, "hf_config")])
def test_v4_is_accepted_if_it_is_small_or_built_in_shards(recipe, layers, key):
    done = run_ciuic("check", recipe(V4 | {"num_hidden_layers": layers}, key=key))
    assert done.returncode == 0, done.stderr
    assert "no estimate for deepseek_v4" in done.stdout


def test_v4_is_refused_if_its_shards_exceed_the_gpus(recipe):
    done = run_ciuic("check", recipe(V4, gpus=8, key="hf_config"))
    assert done.returncode == ExitCode.CONFIG
    assert "387.0 GiB per GPU; limit: 80.0 GiB" in done.stderr
