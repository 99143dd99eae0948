"""What vLLM and SGLang need of an export beyond transformers' own configuration and tensor names."""

import re
from collections.abc import Iterator
from typing import Any

import torch

from ciuic.config.models.settings import MIXTURE_FAMILIES

# Applied in order. transformers reads the published names of V4, but does not restore all of them when it saves.
_V4_NAMES = {
    r"^model\.|^lm_|(?<=embed)_tokens|scorer\.": "",
    r"hc_head\.hc_": "hc_head_",
    r"(attn|ffn)_hc\.": r"hc_\1_",
    "self_attn": "attn",
    "mlp": "ffn",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    r"compressor\.indexer\.(q_b|weights)": r"indexer.\1",
    r"compressor\.indexer": "indexer.compressor",
    r"compressor\.kv_norm": "compressor.norm",
    r"(attn\..*?)(kv|gate|[qo]_[ab])_proj": r"\1w\2",
    "q_a_norm": "q_norm",
    "position_bias": "ape",
    "sinks": "attn_sink",
    "e_score_correction_bias": "bias",
    "gate_proj": "w1",
    "down_proj": "w2",
    "up_proj": "w3",
}


def serving_tensors(
    tensors: Iterator[tuple[str, torch.Tensor]], settings: dict[str, Any]
) -> Iterator[tuple[str, torch.Tensor]]:
    """The tensors under their published names. vLLM does not tie the head of a DeepSeek model, so it gets a copy."""
    family = settings["model_type"]
    for name, tensor in tensors:
        yield _published_name(name, family), tensor
        if (
            name == "model.embed_tokens.weight"
            and family in MIXTURE_FAMILIES
            and settings["tie_word_embeddings"]
        ):
            yield _published_name("lm_head.weight", family), tensor.clone()


def _published_name(name: str, family: str) -> str:
    for pattern, published in _V4_NAMES.items() if family == "deepseek_v4" else ():
        name = re.sub(pattern, published, name)
    return name


def serving_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """config.json with the routing that transformers hard-codes, whatever the original file said."""
    family = settings["model_type"]
    if family not in MIXTURE_FAMILIES:
        return settings
    settings = {"num_nextn_predict_layers": 0} | settings | {"moe_layer_freq": 1}
    if family == "deepseek_v2":
        groups = {"n_group": 1, "topk_group": 1} if settings["topk_method"] == "greedy" else {}
        return settings | groups | {"scoring_func": "softmax", "norm_topk_prob": False}
    settings["topk_method"] = "noaux_tc"
    return _v4_settings(settings) if family == "deepseek_v4" else settings | {"scoring_func": "sigmoid"}


def _v4_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """With the published keys, which transformers replaces with its own and SGLang reads."""
    found: dict[str, Any] = settings | {
        "compress_ratios": [settings["compress_rates"].get(kind, 0) for kind in settings["layer_types"]],
        "num_hash_layers": settings["mlp_layer_types"].count("hash_moe"),
    }
    if "moe" not in found["mlp_layer_types"][: found["num_hash_layers"]]:
        del found["mlp_layer_types"]  # SGLang rejects it, and transformers derives it again
    main, compress = (settings["rope_parameters"][key] for key in ("main", "compress"))
    if compress["rope_type"] == "default":  # SGLang requires YaRN, which changes nothing at a factor of 1
        length = settings["max_position_embeddings"]
        compress = compress | {"rope_type": "yarn", "factor": 1.0, "original_max_position_embeddings": length}
    if main["rope_type"] == "default":  # the published form can express no other
        found["compress_rope_theta"] = compress["rope_theta"]
        found["rope_parameters"] = compress | {"rope_theta": main["rope_theta"]}
    return found
