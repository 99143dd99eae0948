"""What `check` and `submit` accept, refuse and report about a published model and its data."""

import json
from pathlib import Path

import pytest

from ciuic.config import load
from ciuic.config.models.notes import model_warnings
from ciuic.config.models.size import count, parameter_count
from ciuic.config.pretrained import differences, shape_in, shaped
from ciuic.config.sections.model import Model
from tests.config.models.recipes import edit_json, recipe, refusal, write_data, write_model
from tests.messages.coded import Coded, parts
from tests.trainer.tiny_published import model_settings


@pytest.fixture
def place(tmp_path):
    write_model(tmp_path / "model")
    write_data(tmp_path / "data")
    return tmp_path


def merges_as_strings(tokenizer):
    tokenizer["model"]["merges"] = [" ".join(pair) for pair in tokenizer["model"]["merges"]]
    tokenizer["model"]["vocab"] = dict(sorted(tokenizer["model"]["vocab"].items()))


@pytest.mark.parametrize(
    "change",
    [merges_as_strings, lambda tokenizer: tokenizer["added_tokens"].append({"id": 310, "content": "<tool>"})],
)
def test_the_same_tokenizer_saved_differently_or_extended_is_accepted(place, change):
    edit_json(place / "data" / "tokenizer.json", change)
    assert list(model_warnings(recipe(place))) == []


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (
            lambda tokenizer: tokenizer["added_tokens"][1].update(content="<User>"),
            Coded("models.token_differs", number=1, ours="'<User>'"),
        ),
        (
            lambda tokenizer: tokenizer["model"]["vocab"].popitem(),
            Coded("models.token_counts_differ", ours=299, theirs=300),
        ),
        (lambda tokenizer: tokenizer["model"]["merges"].reverse(), Coded("models.merges_differ")),
        (lambda tokenizer: tokenizer.pop("model"), Coded("models.tokenizer_unreadable")),
    ],
)
def test_another_tokenizer_is_refused(place, change, reason):
    edit_json(place / "data" / "tokenizer.json", change)
    assert reason in parts(refusal(place))


@pytest.mark.parametrize("data", [{"text": "other words entirely"}, {"index": {"kind": "bytes"}}])
def test_the_tokenizer_matters_only_with_weights(place, data):
    write_data(place / "other", **data)
    assert f"--tokenizer {place / 'model'}" in refusal(place, data={"corpora": [{"path": "other"}]})
    assert recipe(place, data={"path": "other"}, model={"hf_config": "model"}).model.family == "llama"


def test_a_vocabulary_in_the_older_two_files_is_compared(place):
    folder = place / "model"
    bpe = json.loads((folder / "tokenizer.json").read_text())["model"]
    (folder / "tokenizer.json").unlink()
    assert Coded("models.tokenizer_unverified") in parts(next(model_warnings(recipe(place))))
    (folder / "vocab.json").write_text(json.dumps(bpe["vocab"]))
    (folder / "merges.txt").write_text("\n".join(["#version: 0.2", *map(" ".join, bpe["merges"])]))
    assert list(model_warnings(recipe(place))) == []
    edit_json(folder / "vocab.json", lambda vocab: vocab.update(a=vocab["b"], b=vocab["a"]))
    assert Coded("models.token_differs", ours="'a'", theirs="'b'") in parts(refusal(place))


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"model_type": "deepseek"}, Coded("models.unsupported_family", kind="'deepseek'")),
        (
            {"model_type": "gpt2", "architectures": ["GPT2LMHeadModel"]},
            Coded("models.unsupported_family", kind="'gpt2'"),
        ),
        ({"vocab_size": 280}, Coded("models.vocabulary_too_large", rows=280)),
        ({"max_position_embeddings": 4}, "batch.sequence_length"),
        ({"num_key_value_heads": 3}, Coded("models.head_counts", shared=3)),
        ({"head_dim": "8"}, Coded("models.positive_integer", key="head_dim")),
        ({"pad_token_id": 320}, Coded("models.pad_token", number=320)),
        ({"rope_scaling": {"type": "su"}}, Coded("models.unsupported_rope", kind="'su'")),
        ({"intermediate_size": [64, 96]}, Coded("models.or_custom_script")),
        ({"architectures": ["LlamaForSequenceClassification"]}, Coded("models.other_task")),
        ({"architectures": ["ScaledLlamaForCausalLM"]}, Coded("models.other_task")),
        ({"quantization_config": "awq"}, Coded("models.quantized")),
    ],
)
def test_an_unusable_config_json_is_refused(place, settings, reason):
    write_model(place / "model", **settings)
    assert reason in parts(refusal(place))


def test_a_dense_model_needs_a_config_json_and_takes_no_expert_settings(place):
    assert Coded("models.config_required") in parts(refusal(place, model={"family": "qwen2"}))
    assert Coded("models.not_in_dense") in parts(
        refusal(place, model={"init_from": "model", "routed_experts": 16})
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_config_json_saved_on_windows(place, encoding):
    (place / "model" / "config.json").write_text(json.dumps(model_settings("qwen3")), encoding=encoding)
    assert recipe(place).model.family == "qwen3"


def test_incomplete_downloads_are_refused(place):
    weights = place / "model" / "model.safetensors"
    weights.write_text("version https://git-lfs.github.com/spec/v1\n")
    assert Coded("models.lfs_pointer") in parts(refusal(place))
    weights.unlink()
    assert Coded("models.no_weights") in parts(refusal(place))
    weights.with_name("1.bin").touch()
    weights.with_name("pytorch_model.bin.index.json").write_text(
        '{"weight_map": {"a": "1.bin", "b": "2.bin"}}'
    )
    assert Coded("models.weights_missing", path=str(weights.with_name("2.bin"))) in parts(refusal(place))


def test_v2_takes_its_balance_loss_from_config_json_unless_the_recipe_sets_it(place):
    write_model(place / "model", "deepseek_v2", aux_loss_alpha=0.003, seq_aux=True)
    config = recipe(place)
    assert (config.model.balance_loss_weight, list(model_warnings(config))) == (0.003, [])
    config = recipe(place, model={"init_from": "model", "balance_loss_weight": 0.0})
    assert Coded("models.experts_unbalanced") in parts(next(model_warnings(config)))
    stored = Model.model_validate(config.model.model_dump())
    assert differences(stored, shape_in(model_settings("deepseek_v2", aux_loss_alpha=0.003))[0]) == []


def test_keys_that_the_recipe_decides_are_reported(place):
    keys = {"aux_loss_alpha": 0.1, "num_nextn_predict_layers": 1}
    write_model(place / "model", "deepseek_v3", topk_method="noaux_tc", **keys)
    assert [warning.split()[2] for warning in model_warnings(recipe(place))] == list(keys)


@pytest.mark.parametrize("source", ["init_from", "hf_config"])
@pytest.mark.parametrize(
    ("family", "settings", "key"),
    [
        ("qwen3", {"rope_scaling": {"rope_type": "yarn", "factor": 4.0, "attn_factor": 0.9}}, "attn_factor"),
        ("llama", {"sliding_window": 16}, "sliding_window"),
        ("llama", {"hidden_dropout": 0.1}, "hidden_dropout"),
        ("deepseek_v3", {"scoring_func": "softmax"}, "scoring_func"),
        ("deepseek_v2", {"moe_layer_freq": 2}, "moe_layer_freq"),
    ],
)
def test_what_would_train_another_model_is_refused(place, family, settings, key, source):
    write_model(place / "model", family, **settings)
    assert Coded("models.key_unsupported", key=key) in parts(refusal(place, model={source: "model"}))


@pytest.mark.parametrize(
    "document",
    [
        {},
        {"optimizer": {"type": "AdamW"}},
        {"optimizer": {"type": "AdamW", "params": {"lr": "auto"}}},
        {
            "optimizer": {"params": {"lr": 2e-5}},
            "scheduler": {"type": "WarmupDecayLR"},
        },  # DeepSpeed takes 0.001
    ],
)
def test_fine_tuning_gets_no_default_rate(place, document):
    (place / "ds.json").write_text(json.dumps(document))
    assert Coded("check.rate_required") in parts(
        refusal(place, optimizer={}, deepspeed={"config": "ds.json"})
    )


def test_the_rate_may_come_from_the_json_and_random_weights_need_none(place):
    inline = {"optimizer": {"type": "AdamW", "params": {"lr": 2e-5}}}
    assert recipe(place, optimizer={}, deepspeed={"inline": inline}).optimizer.lr == 2e-5
    assert recipe(place, optimizer={}, model={"hf_config": "model"}).optimizer.lr == 3e-3


def test_a_pretrained_router_bias_is_frozen_unless_the_recipe_says_otherwise(place):
    write_model(place / "model", "deepseek_v3")
    given = (
        {"init_from": "model"},
        {"init_from": "model", "router_bias_speed": 0.001},
        {"hf_config": "model"},
    )
    assert [recipe(place, model=model).model.router_bias_speed for model in given] == [0, 0.001, 0.001]


def test_pretrained_layers_all_get_the_whole_warm_up_unless_the_recipe_says_otherwise(place):
    given = ({}, {"schedule": {"layerwise": True}}, {"model": {"hf_config": "model"}})
    assert [recipe(place, **tables).schedule.layerwise for tables in given] == [False, True, True]


def test_something_else_than_a_model_folder_is_named(place):
    assert recipe(place, model={"init_from": "model/config.json"}).model.init_from == str(place / "model")
    file = {"init_from": "model/model.safetensors"}
    assert Coded("models.file_not_folder") in parts(refusal(place, model=file))
    (place / "model" / "config.json").rename(place / "model" / "adapter_config.json")
    assert Coded("models.adapter") in parts(refusal(place))


def test_the_presets_have_their_published_sizes():
    v3, lite = (
        count(model, model.vocab_size)
        for model, _ in map(shaped, (Model(preset="v3"), Model(preset="v2-lite")))
    )
    assert (v3.total // 10**9, v3.active // 10**9, lite.total // 10**8) == (671, 37, 157)


QWEN_7B = {
    "vocab_size": 152064, "hidden_size": 3584, "intermediate_size": 18944, "num_hidden_layers": 28,
    "num_attention_heads": 28, "num_key_value_heads": 4, "head_dim": 128,
}  # fmt: skip
V2_LITE = {
    "vocab_size": 102400, "hidden_size": 2048, "intermediate_size": 10944, "moe_intermediate_size": 1408,
    "num_hidden_layers": 27, "num_attention_heads": 16, "q_lora_rank": None, "kv_lora_rank": 512,
    "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128, "n_routed_experts": 64,
    "n_shared_experts": 2, "num_experts_per_tok": 6, "aux_loss_alpha": 0.001, "num_key_value_heads": 16,
}  # fmt: skip


@pytest.mark.parametrize(
    ("name", "family", "shape", "parameters"),
    [
        ("r1-distill-qwen-7b", "qwen2", QWEN_7B, 7_615_616_512),
        ("deepseek-v2-lite", "deepseek_v2", V2_LITE, 15_706_484_224),
    ],
)
def test_the_fine_tuning_recipes_load_with_the_published_shapes(place, name, family, shape, parameters):
    model = write_model(place / "model", family, max_position_embeddings=131072, **shape)
    path = Path(__file__).parents[3] / "configs" / f"finetune-{name}.toml"
    config = load(path, [f"model.init_from={model}", f"data.path={place / 'data'}", "run.epochs=1000"])
    assert parameter_count(config).total == parameters
    assert list(model_warnings(config)) == []
