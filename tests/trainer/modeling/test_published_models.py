"""Published models load and train as they do in transformers."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from benchmarks.gpu.numerics import flops_per_token
from ciuic import config as configuration
from ciuic.config import hub
from ciuic.config.models.settings import ROPE_KEYS
from ciuic.config.models.size import count
from ciuic.config.pretrained import shaped
from ciuic.config.sections.model import Model
from ciuic.trainer.data.batches import stack
from ciuic.trainer.data.corpora import open_split, order_of
from ciuic.trainer.export import export
from ciuic.trainer.modeling.build import build_model, started_architecture
from ciuic.trainer.modeling.hf_weights import Published
from ciuic.trainer.runtime.errors import ConfigError
from tests.trainer.reshape.test_hub import loss_of
from tests.trainer.tiny_published import model_folder, model_settings

pytestmark = pytest.mark.train
TIED = {"tie_word_embeddings": True}
TOKENS = torch.arange(48).reshape(2, 24)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def built(**keys):
    """[model] and the network that a run makes of these keys."""
    model, problems = shaped(Model(**keys))
    assert problems == []
    shape = started_architecture(
        json.loads(model.config_file.read_text()), model, vocab_size=1, sequence_length=8
    )
    published = Published(model.config_file.parent) if model.init_from else None
    return model, build_model(shape, seed=1, published=published)


def theirs(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def assert_same_logits(folder, reference):
    with torch.no_grad():
        assert torch.equal(built(init_from=str(folder))[1](TOKENS).logits, reference(TOKENS).logits)


def change_config(folder, **changes):
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("llama", {"rope_theta": 1e5, "rope_scaling": {"type": "linear", "factor": 4.0}, "dtype": "float16"}),
        ("llama", {**TIED, "attention_bias": True, "mlp_bias": True}),
        (
            "qwen2",
            {"dtype": "bfloat16", "use_sliding_window": True, "sliding_window": 4, "max_window_layers": 1},
        ),
        ("qwen3", {**TIED, "head_dim": 16}),
        ("deepseek_v2", {"dtype": "bfloat16", "q_lora_rank": None, "n_shared_experts": 2}),
        ("deepseek_v3", {**TIED, "dtype": "bfloat16", "attention_bias": True}),
    ],
)
def test_logits_and_parameter_count_equal_those_of_transformers(tmp_path, family, settings):
    reference = theirs(model_folder(tmp_path, family, **settings))
    assert_same_logits(tmp_path, reference)
    model, network = built(init_from=str(tmp_path))
    assert count(model, model.vocab_size).total == network.num_parameters() == reference.num_parameters()


@pytest.mark.parametrize(
    ("settings", "keys"),
    [
        (model_settings("deepseek_v3", torch_dtype="bfloat16"), {"mtp_loss_weight": 0.1}),
        (
            model_settings(
                "deepseek_v32", index_topk=4, index_n_heads=2, index_head_dim=16, dtype="bfloat16"
            ),
            {},
        ),
        ({key: value for key, value in model_settings("qwen2").items() if "key_value" not in key}, {}),
        (model_settings("llama", _attn_implementation="flash_attention_2", return_dict=False), {}),
    ],
)
def test_a_config_json_alone_gives_a_float32_model_of_the_counted_size(tmp_path, settings, keys):
    (tmp_path / "config.json").write_text(json.dumps(settings))
    model, network = built(hf_config=str(tmp_path), **keys)
    assert {parameter.dtype for parameter in network.parameters()} == {torch.float32}
    assert count(model, model.vocab_size).total == network.num_parameters()


def test_flops_match_the_matrix_products_that_torch_counts(tmp_path):
    from torch.utils.flop_counter import FlopCounterMode

    model, network = built(init_from=str(model_folder(tmp_path, **TIED)))
    network.set_attn_implementation("eager")  # computes the masked half too, hence twice the length below
    with FlopCounterMode(display=False) as counter:
        network(TOKENS).logits.sum().backward()
    measured = counter.get_total_flops() / TOKENS.numel()
    assert flops_per_token(model, model.vocab_size, 2 * TOKENS.shape[1]) == pytest.approx(measured, rel=0.01)


def test_the_known_rotary_embeddings_are_those_of_transformers():
    from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

    assert ROPE_KEYS.keys() == {"default", *ROPE_INIT_FUNCTIONS}


@pytest.mark.parametrize("heads", [1, 128])
def test_latent_attention_ignores_the_number_of_key_value_heads(tmp_path, heads):
    reference = theirs(model_folder(tmp_path, "deepseek_v3"))
    change_config(tmp_path, num_key_value_heads=heads)
    assert_same_logits(tmp_path, reference)


def test_the_v3_architecture_under_another_type_name(tmp_path):
    reference = theirs(model_folder(tmp_path, "deepseek_v3"))
    change_config(tmp_path, model_type="kimi_k2", auto_map={"AutoConfig": "absent.Config"})
    assert_same_logits(tmp_path, reference)


@pytest.mark.parametrize("shards", [1, 2])
def test_weights_in_pytorch_files(tmp_path, shards):
    reference = theirs(model_folder(tmp_path, **TIED))
    weights = reference.state_dict() | {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.zeros(4)}
    (tmp_path / "model.safetensors").unlink()
    if shards == 1:
        torch.save(weights, tmp_path / "pytorch_model.bin", _use_new_zipfile_serialization=False)
    else:
        where = {name: f"pytorch_model-{number % 2}.bin" for number, name in enumerate(weights)}
        for file in set(where.values()):
            torch.save({name: weights[name] for name in where if where[name] == file}, tmp_path / file)
        (tmp_path / "pytorch_model.bin.index.json").write_text(json.dumps({"weight_map": where}))
    assert_same_logits(tmp_path, reference)


def test_unusable_weight_files_are_named(tmp_path):
    path = model_folder(tmp_path) / "model.safetensors"
    path.write_bytes(path.read_bytes()[:-5])
    with pytest.raises(ConfigError, match=r"model\.safetensors cannot be loaded"):
        Published(tmp_path)
    path.unlink()
    torch.save(torch.nn.Linear(1, 1), tmp_path / "pytorch_model.bin")
    with pytest.raises(ConfigError, match=r"pytorch_model\.bin is damaged or holds more than plain tensors"):
        Published(tmp_path)


def test_a_tied_weight_may_be_stored_as_the_head_but_not_with_two_values(tmp_path):
    reference = theirs(model_folder(tmp_path / "original", **TIED))
    folder = shutil.copytree(tmp_path / "original", tmp_path / "renamed")
    weights = load_file(tmp_path / "original" / "model.safetensors")
    weights["lm_head.weight"] = weights.pop("model.embed_tokens.weight")
    save_file(weights, folder / "model.safetensors")
    assert_same_logits(folder, reference)
    save_file(
        weights | {"model.embed_tokens.weight": weights["lm_head.weight"] + 1}, folder / "model.safetensors"
    )
    with pytest.raises(ConfigError, match="set tie_word_embeddings to false"):
        built(init_from=str(folder))


@pytest.mark.parametrize("setting", [{"hidden_act": "unheard-of"}, {"rms_norm_eps": "small"}])
def test_a_setting_that_transformers_rejects_is_a_configuration_error(tmp_path, setting):
    (tmp_path / "config.json").write_text(json.dumps(model_settings(**setting)))
    with pytest.raises(ConfigError, match="transformers rejects"):
        built(hf_config=str(tmp_path))


def fine_tuning(bench, folder, **sections):
    """Four steps on the byte corpus, so the folder's tokenizer is removed."""
    for path in folder.glob("tokenizer*"):
        path.unlink()
    plain = {
        "precision": {"dtype": "fp32"},
        "run": {"steps": 4},
        "schedule": {"kind": "constant", "warmup": 0},
        "optimizer": {"lr": 0.003, "weight_decay": 0.0},
        "checkpoint": {"interval_steps": 2},
    }
    return bench(shape={"init_from": str(folder)}, **plain | sections)


def plain_training_losses(folder, config):
    """The same steps by transformers and torch alone."""
    model, wanted, size = theirs(folder), config.optimizer, config.batch.global_batch_size
    optimizer = torch.optim.AdamW(
        model.parameters(), wanted.lr, (wanted.beta1, wanted.beta2), wanted.eps, weight_decay=0
    )
    reader = open_split(config, "train", None)
    order = order_of(config, reader, ())
    for step in range(config.run.steps):
        batch = stack(reader, [order.sample(step * size + number) for number in range(size)])
        loss = model(batch, labels=batch).loss
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), wanted.gradient_clipping)
        optimizer.step()
        yield loss.item()


SAVING = {"recompute": "all", "loss_chunk_tokens": 16}


@pytest.mark.parametrize(
    ("family", "settings", "deepspeed", "memory"),
    [
        (
            "llama",
            {**TIED, "rope_theta": 50.0, "rope_scaling": {"type": "linear", "factor": 4.0}},
            {"zero_stage": 0},
            {},
        ),
        (
            "qwen2",
            TIED,
            {"zero_stage": 3, "inline": {"zero_optimization": {"stage3_param_persistence_threshold": 0}}},
            SAVING,
        ),
        slow("qwen3", TIED, {"zero_stage": 2}, SAVING),
        slow("qwen2", {}, {"zero_stage": 1}, {}),
        slow("qwen3", {}, {"zero_stage": 3}, {}),
        slow("llama", TIED, {"zero_stage": 2, "offload_optimizer": True}, {}),
        slow("llama", TIED, {"zero_stage": 3, "offload_optimizer": True, "offload_param": True}, {}),
        slow("deepseek_v2", TIED, {"zero_stage": 2}, {}),
    ],
)
def test_training_resharding_and_export_agree_with_transformers(
    bench, tmp_path, corpus, family, settings, deepspeed, memory
):
    folder = model_folder(tmp_path / "model", family, dtype="bfloat16", **settings)
    rope = theirs(folder).config.rope_parameters
    change_config(folder, auto_map={"AutoConfig": "absent.Config"})
    run = fine_tuning(bench, folder, deepspeed=deepspeed, memory=memory)
    expected = list(plain_training_losses(folder, configuration.read_resolved(run.run.config)))
    run.train()
    assert run.losses() == pytest.approx(expected, rel=1e-5)
    shutil.rmtree(folder)
    path = export(run.run, step=-1, target=None, dtype="fp32").path
    written, exported = json.loads((path / "config.json").read_text()), theirs(path)
    assert (written["rope_theta"], written.get("auto_map")) == (rope["rope_theta"], None)
    assert loss_of(exported, corpus, 8) == pytest.approx(run.merged()[4]["val_loss"], rel=1e-5)
    assert exported.config.rope_parameters == rope
    assert (exported.lm_head.weight is exported.model.embed_tokens.weight) == bool(settings)
    run.world_size = 1
    assert "resharded" in run.train(CIUIC_MAX_STEP="2").text()
    assert [line["loss"] for line in run.steps(2)] == pytest.approx(expected[2:], rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [
        {"precision": {"dtype": "bf16"}, "deepspeed": {"zero_stage": 1}},
        {"precision": {"dtype": "bf16"}, "deepspeed": {"zero_stage": 3}},
        {"precision": {"dtype": "fp8", "fp8_emulate": True}},
        {"optimizer": {"name": "muon"}, "deepspeed": {"zero_stage": 3}},
        {"schedule": {"warmup": 2, "layerwise": True}, "numerics": {"embedding_clipping": 0.1}},
    ],
    ids=["bf16-zero1", "bf16-zero3", "fp8", "muon", "layer-wise"],
)
def test_a_dense_model_learns_and_resumes_exactly_with(bench, tmp_path, sections):
    folder = model_folder(tmp_path / "model", "qwen3", attention_dropout=0.1, **TIED)
    run = fine_tuning(bench, folder, **sections)
    run.train()
    losses = run.losses()
    assert losses[-1] < losses[0] - 0.05
    run.train(CIUIC_MAX_STEP="2")
    assert [line["loss"] for line in run.steps(2)] == losses[2:]


@pytest.mark.slow
def test_a_real_model_from_the_hub():
    try:
        folder = hub.resolve("HuggingFaceTB/SmolLM2-135M-Instruct", weights=True)
    except hub.HubError as error:
        pytest.skip(str(error))
    reference = theirs(folder)
    assert_same_logits(folder, reference)
    model, _ = shaped(Model(init_from=str(folder)))
    assert count(model, model.vocab_size).total == reference.num_parameters()


YARN = {
    "type": "yarn",
    "factor": 4,
    "beta_fast": 32,
    "mscale": 0.707,
    "mscale_all_dim": 0.707,
    "original_max_position_embeddings": 128,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "type_name"), [("deepseek_v2", "deepseek_v2"), ("deepseek_v3", "kimi_k2")]
)
def test_a_config_json_in_the_older_style_survives_training_and_export(
    bench, tmp_path, corpus, family, type_name
):
    folder = model_folder(tmp_path / "model", family, dtype="bfloat16")
    older = model_settings(
        family, rope_theta=50000, rope_scaling=YARN, torch_dtype="bfloat16", aux_loss_alpha=0.001
    )
    classes = json.loads((folder / "config.json").read_text())["architectures"]
    older |= {"model_type": type_name, "architectures": classes, "num_nextn_predict_layers": 1}
    (folder / "config.json").write_text(json.dumps(older))
    run = fine_tuning(bench, folder, deepspeed={"zero_stage": 2, "expert_parallel": 2})
    run.train()
    path = export(run.run, step=-1, target=None, dtype="fp32").path
    exported = theirs(path)
    assert YARN.items() <= exported.config.rope_parameters.items()
    assert loss_of(exported, corpus, 8) == pytest.approx(run.merged()[4]["val_loss"], rel=1e-5)
    assert_same_logits(path, exported)
