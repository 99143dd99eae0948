"""Warnings of `check` and `submit` about the model: above all, keys of config.json that training does not follow."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from contract.config import RunConfig
from contract.config.sections.model import Model
from contract.errors import located, warning
from contract.messages import Message
from contract.models.compatibility import unverified
from contract.models.folder import read_object
from contract.models.settings import DENSE_FAMILIES, LATENT_FAMILIES, ROPE_KEYS, class_of, rope_of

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


def model_warnings(config: RunConfig) -> Iterator[str]:
    """A sentence for each thing about the model that the user probably does not expect."""
    model = config.model
    if config.job.command:
        return
    if model.family == "deepseek_v2" and model.dense_layers < model.layers and not model.balance_loss_weight:
        yield warning(Message("models.experts_unbalanced"))
    if model.config_file is None:
        return
    settings = read_object(model.config_file)
    yield from _not_implemented(model, settings)
    yield from (warning(located("config.json", text)) for text in _not_read(model, settings))
    for key, setting in _left_to_the_recipe(config):
        if settings.get(key):
            yield warning(
                located(
                    "config.json",
                    Message(
                        "models.key_not_applied", key=key, value=json.dumps(settings[key]), setting=setting
                    ),
                )
            )
    for place in unverified(model, config.data):
        yield warning(Message("models.tokenizer_unverified", place=place))


def _not_implemented(model: Model, settings: Mapping[str, Any]) -> Iterator[str]:
    implemented = {**_IMPLEMENTED[model.family], **_DROPOUTS}
    if model.family != "deepseek_v3":
        implemented["num_nextn_predict_layers"] = (0,)
    if model.family in LATENT_FAMILIES:
        implemented["num_key_value_heads"] = (model.attention_heads,)
    if model.family == "llama":
        implemented["sliding_window"] = (None,)
    for key, values in implemented.items():
        if settings.get(key) not in (None, *values):
            given, used = json.dumps(settings[key]), json.dumps(values[0])
            yield warning(
                located("config.json", Message("models.key_unsupported", key=key, given=given, used=used))
            )


def _not_read(model: Model, settings: Mapping[str, Any]) -> Iterator[str]:
    """What only the publisher's code or an inference engine would follow."""
    name, family = class_of(settings), model.family.replace("_", "")
    if name and name.lower() not in {f"{family}forcausallm", f"{family}model"}:
        yield Message("models.other_class", name=name, family=model.family)
    kind, rope = rope_of(settings)
    for key, value in rope.items():
        if key not in (*_ANY_ROPE, *ROPE_KEYS.get(kind, ())) and isinstance(value, int | float | list):
            yield Message("models.rope_key_ignored", key=key, value=json.dumps(value))


def _left_to_the_recipe(config: RunConfig) -> Iterator[tuple[str, str]]:
    """(key of config.json, setting) for features that the recipe leaves off."""
    model = config.model
    if not model.dense and not model.balance_loss_weight:
        yield "aux_loss_alpha", "model.balance_loss_weight"
        yield "router_aux_loss_coef", "model.balance_loss_weight"
    if model.family == "deepseek_v3" and not model.mtp_loss_weight:
        yield "num_nextn_predict_layers", "model.mtp_loss_weight"
    if config.memory.recompute == "none":
        yield "gradient_checkpointing", "memory.recompute"
