"""Exports against what the loaders of vLLM 0.36 and SGLang 1.0.1 read. Neither engine runs here."""

import json
import re
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoModelForCausalLM, DeepseekV3Config

import ciuic.trainer.export
from ciuic.config.sections.model import Model
from ciuic.formats.layout import RunDir
from ciuic.trainer.modeling.build import architecture, build_model, started_architecture
from ciuic.trainer.reshape.hub import INDEX
from tests.trainer.modeling.test_later_families import V4
from tests.trainer.tiny_published import model_settings

# Keys that one of the engines reads without a usable default.
KEYS = "architectures hidden_act hidden_size max_position_embeddings num_attention_heads num_hidden_layers num_key_value_heads rms_norm_eps tie_word_embeddings vocab_size"
EXPERT_KEYS = "moe_intermediate_size moe_layer_freq n_routed_experts n_shared_experts norm_topk_prob num_experts_per_tok num_nextn_predict_layers qk_rope_head_dim routed_scaling_factor scoring_func topk_method"
LATENT_KEYS = (
    "first_k_dense_replace intermediate_size kv_lora_rank n_group qk_nope_head_dim topk_group v_head_dim"
)
INDEX_KEYS = "index_head_dim index_n_heads index_topk q_lora_rank"
V4_KEYS = "compress_rates compress_rope_theta hc_eps hc_mult hc_sinkhorn_iters head_dim layer_types o_groups o_lora_rank sliding_window swiglu_limit"
# Tensor names, with braces as in a shell.
COMMON = "{lm_head,model.embed_tokens,model.norm}.weight L.{input,post_attention}_layernorm.weight L.mlp.{gate,up,down}_proj.weight"
LATENT = """L.self_attn.{q_a_proj,q_a_layernorm,q_b_proj,kv_a_proj_with_mqa,kv_a_layernorm,kv_b_proj,o_proj}.weight
L.mlp.gate.weight L.mlp.{experts.N,shared_experts}.{gate,up,down}_proj.weight"""
BIAS = "L.mlp.gate.e_score_correction_bias"
MTP = "L.{enorm,hnorm,eh_proj,shared_head.norm}.weight"  # both engines share the embedding and the head
INDEXER = "L.self_attn.indexer.{{wq_b,wk,weights_proj,k_norm}.weight,k_norm.bias}"
V4_NAMES = """{embed,head,norm}.weight {hc_head,layers.N.hc_attn,layers.N.hc_ffn}_{fn,base,scale}
layers.N.{attn,ffn}_norm.weight layers.N.ffn.gate.{weight,bias,tid2eid} layers.N.attn.attn_sink
layers.N.ffn.{experts.N,shared_experts}.w{1,2,3}.weight layers.N.attn.{,indexer.}compressor.{ape,{wkv,wgate,norm}.weight}
layers.N.attn.{wq_a,q_norm,wq_b,wkv,kv_norm,wo_a,wo_b,indexer.wq_b,indexer.weights_proj}.weight"""
YARN = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64}


def expand(text):
    if not (found := re.search(r"\{([^{}]*)\}", text)):
        return {text.replace("L.", "model.layers.N.")}
    return {name for part in found[1].split(",") for name in expand(text.replace(found[0], part, 1))}


def published(settings):
    return started_architecture(settings, Model(), vocab_size=256, sequence_length=32)


@pytest.fixture
def exported(tmp_path, monkeypatch):
    """Export a new model in place of a checkpoint's, check its keys, names and logits, and return config.json."""

    def export(config, keys, names):
        model = build_model(config, seed=1).eval()
        weights = {name: weight.detach() for name, weight in model.named_parameters()}
        for weight in weights.values():
            weight.add_(torch.randn_like(weight), alpha=0.05)
        stored = SimpleNamespace(
            shapes={name: tuple(weight.shape) for name, weight in weights.items()},
            buffers={name: buffer for name, buffer in model.named_buffers() if name in model.state_dict()},
            whole=lambda name, _: weights[name],
            copy=lambda name, _, start, out: out.copy_(weights[name].flatten()[start : start + len(out)]),
        )
        torch.save({"architecture": config.to_dict()}, tmp_path / "rank-00000.pt")
        checkpoint = SimpleNamespace(path=tmp_path, step=1, manifest=SimpleNamespace(world_size=1))
        monkeypatch.setattr(ciuic.trainer.export, "_checkpoint", lambda *_: checkpoint)
        monkeypatch.setattr(ciuic.trainer.export, "open_stored", lambda *_, **__: stored)
        monkeypatch.setattr(ciuic.trainer.export, "_write_inference_files", lambda *_: ((), {}))
        folder = ciuic.trainer.export.export(RunDir(path=tmp_path), step=1, target=None, dtype="fp32").path

        settings = json.loads((folder / "config.json").read_text())
        assert [key for key in f"{KEYS} {keys}".split() if settings.get(key) is None] == []
        assert settings["rope_parameters"]["rope_theta"] == settings["rope_theta"]
        written = json.loads((folder / INDEX).read_text())["weight_map"]
        assert {re.sub(r"\.\d+\.", ".N.", name) for name in written} == set().union(
            *map(expand, names.split())
        )
        tokens = torch.arange(32).unsqueeze(0)
        with torch.no_grad():
            torch.testing.assert_close(
                AutoModelForCausalLM.from_pretrained(folder)(tokens).logits, model(tokens).logits
            )
        return settings

    return export


@pytest.mark.parametrize(
    ("shape", "keys", "names", "routing"),
    [
        ({"family": "deepseek_v2"}, "", "", ("greedy", "softmax", 1)),
        ({"family": "deepseek_v2", "expert_groups": 2}, "", "", ("group_limited_greedy", "softmax", 2)),
        ({}, "", BIAS, ("noaux_tc", "sigmoid", 1)),
        ({"mtp_loss_weight": 0.3}, "", f"{BIAS} {MTP}", ("noaux_tc", "sigmoid", 1)),
        ({"family": "deepseek_v32"}, INDEX_KEYS, f"{BIAS} {INDEXER}", ("noaux_tc", "sigmoid", 1)),
    ],
    ids=["v2", "v2-groups", "v3", "v3-mtp", "v32"],
)
def test_a_pretrained_deepseek(exported, shape, keys, names, routing):
    config = architecture(Model(layers=2, **shape), vocab_size=256, sequence_length=32)
    settings = exported(config, f"{EXPERT_KEYS} {LATENT_KEYS} {keys}", f"{COMMON} {LATENT} {names}")
    assert (settings["topk_method"], settings["scoring_func"], settings["n_group"]) == routing
    assert settings["num_nextn_predict_layers"] == (MTP in names)


def test_keys_that_training_ignored_are_corrected_and_a_tied_head_is_written(exported):
    ignored = {"scoring_func": "sigmoid", "norm_topk_prob": True, "moe_layer_freq": 2, "n_group": 2}
    config = published(model_settings("deepseek_v2", tie_word_embeddings=True, **ignored))
    settings = exported(config, EXPERT_KEYS, f"{COMMON} {LATENT}")
    assert [settings[key] for key in ignored] == ["softmax", False, 1, 1]


@pytest.mark.parametrize("rope", [{}, {"rope_scaling": YARN}], ids=["plain", "yarn"])
def test_v4_has_the_published_form(exported, rope):
    settings = exported(published(V4 | rope), f"{EXPERT_KEYS} {INDEX_KEYS} {V4_KEYS}", V4_NAMES)
    seen = DeepseekV3Config.from_dict(settings)  # as SGLang reads it
    assert (seen.compress_ratios, seen.num_hash_layers, seen.topk_method) == ([8, 4, 0], 1, "noaux_tc")
    assert (seen.rope_parameters["rope_theta"], seen.compress_rope_theta) == (10_000, 160_000)
    assert seen.rope_parameters["factor"] * seen.rope_parameters["original_max_position_embeddings"] == 256


@pytest.mark.parametrize(
    ("family", "names"),
    [("llama", ""), ("qwen2", "L.self_attn.{q,k,v}_proj.bias"), ("qwen3", "L.self_attn.{q,k}_norm.weight")],
)
def test_a_dense_model(exported, family, names):
    config = published(model_settings(family, tie_word_embeddings=False))
    settings = exported(config, "intermediate_size", f"{COMMON} L.self_attn.{{q,k,v,o}}_proj.weight {names}")
    assert settings["architectures"] == [f"{family.title()}ForCausalLM"]
