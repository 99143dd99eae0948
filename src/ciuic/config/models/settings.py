"""A published config.json: which architecture it describes, and the settings that the model is built from."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from ciuic.messages import Message

MIXTURE_FAMILIES = ("deepseek_v2", "deepseek_v3", "deepseek_v32", "deepseek_v4")
LATENT_FAMILIES = ("deepseek_v2", "deepseek_v3", "deepseek_v32")
DENSE_FAMILIES = ("llama", "qwen2", "qwen3")
FAMILIES = (*MIXTURE_FAMILIES, *DENSE_FAMILIES)

_FAMILY_OF_CLASS = {
    "DeepseekV2ForCausalLM": "deepseek_v2",
    "DeepseekV3ForCausalLM": "deepseek_v3",
    "DeepseekV32ForCausalLM": "deepseek_v32",
}
# Kinds of rotary embedding → the parameters that transformers reads for them.
ROPE_KEYS: Mapping[str, tuple[str, ...]] = {
    "default": (),
    "linear": ("factor",),
    "dynamic": ("factor",),
    "proportional": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor"),
    "longrope": ("factor", "attention_factor", "short_factor", "long_factor"),
    "yarn": ("factor", "attention_factor", "beta_fast", "beta_slow", "mscale", "mscale_all_dim", "truncate"),
}
# Keys that the publishers' own model code reads and transformers' classes do not → the values these classes implement.
_MIXTURE = {"moe_layer_freq": (1,), "seq_aux": (True,), "router_jitter_noise": (0,)}
_V3 = {**_MIXTURE, "scoring_func": ("sigmoid",), "topk_method": ("noaux_tc",)}
_IMPLEMENTED: Mapping[str, Mapping[str, tuple[object, ...]]] = {
    "deepseek_v2": {**_MIXTURE, "scoring_func": ("softmax",), "norm_topk_prob": (False,)},
    "deepseek_v3": _V3,
    "deepseek_v32": _V3,
    "deepseek_v4": _MIXTURE,
    **{family: {"rope_interleaved": (False,), "use_mrope": (False,)} for family in DENSE_FAMILIES},
}
_DROPOUTS = dict.fromkeys(("hidden_dropout", "hidden_dropout_prob", "resid_pdrop", "embd_pdrop"), (0,))
_ANY_ROPE = ("type", "rope_type", "rope_theta", "partial_rotary_factor", "original_max_position_embeddings")
# How the publisher stored or ran the model. The recipe decides these for a run.
_RUNTIME_KEYS = frozenset(
    {
        "dtype",
        "torch_dtype",
        "quantization_config",
        "auto_map",
        "attn_implementation",
        "_attn_implementation",
        "gradient_checkpointing",
        "output_attentions",
        "output_hidden_states",
        "output_router_logits",
        "return_dict",
    }
)


def family_of(settings: Mapping[str, Any]) -> str:
    """The supported architecture, "" for any other. Kimi-K2 and others use a DeepSeek class under their own type."""
    if settings.get("model_type") in FAMILIES:
        return str(settings["model_type"])
    return _FAMILY_OF_CLASS.get(class_of(settings), "")


def class_of(settings: Mapping[str, Any]) -> str:
    """The name of the model's class, "" if the file has none."""
    classes = settings.get("architectures")
    return str(classes[0]) if isinstance(classes, list) and classes else ""


def rope_of(settings: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """The kind of rotary embedding and its parameters, under their older or newer names."""
    rope = settings.get("rope_scaling") or settings.get("rope_parameters")
    rope = rope if isinstance(rope, Mapping) else {}
    return str(rope.get("rope_type") or rope.get("type") or "default"), rope


def for_training(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The settings to hand to transformers."""
    kept = {key: value for key, value in settings.items() if key not in _RUNTIME_KEYS}
    kept["model_type"] = family_of(settings)
    if kept["model_type"] in LATENT_FAMILIES or (
        kept["model_type"] in DENSE_FAMILIES and kept.get("num_key_value_heads") is None
    ):
        # Latent attention has keys and values for every head, whatever the file says. For a missing count,
        # transformers would take that of one particular published size.
        kept["num_key_value_heads"] = kept["num_attention_heads"]
    return kept


def setting_problems(settings: Mapping[str, Any]) -> list[str]:
    """Unusable values among the keys that [model] has no counterpart for. The shape must be valid."""
    found: list[str] = [
        Message("models.positive_integer", key=key, value=repr(value))
        for key in ("num_key_value_heads", "head_dim", "max_position_embeddings")
        if (value := settings.get(key)) is not None and (type(value) is not int or value < 1)
    ]
    heads, shared = settings["num_attention_heads"], settings.get("num_key_value_heads") or 1
    if not found and family_of(settings) in DENSE_FAMILIES and heads % shared:
        found.append(Message("models.head_counts", heads=heads, shared=shared))
    padding, rows = settings.get("pad_token_id"), settings["vocab_size"]
    if isinstance(padding, int) and padding >= rows:
        found.append(Message("models.pad_token", number=padding, size=rows))
    return [*found, *_unsupported(settings)]


def _unsupported(settings: Mapping[str, Any]) -> Iterator[str]:
    """What only the publisher's code or an inference engine would follow, so that another model would be trained."""
    family, (kind, rope) = family_of(settings), rope_of(settings)
    implemented = {**_IMPLEMENTED[family], **_DROPOUTS}
    if family == "llama":
        implemented["sliding_window"] = (None,)
    if kind not in ROPE_KEYS:
        yield Message("models.unsupported_rope", kind=repr(kind), known=", ".join(ROPE_KEYS))
        return
    unread = rope.keys() - {*_ANY_ROPE, *ROPE_KEYS[kind]}
    implemented |= {key: (None,) for key in sorted(unread) if isinstance(rope[key], int | float | list)}
    for key, values in implemented.items():
        if (given := rope.get(key, settings.get(key))) not in (None, *values):
            yield Message(
                "models.key_unsupported", key=key, given=json.dumps(given), used=json.dumps(values[0])
            )
