"""The shape of [model] where it comes from elsewhere: a preset, or a config.json in Hugging Face format."""

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ciuic.config import hub
from ciuic.config.models.folder import CONFIG, read_object, weights_problem
from ciuic.config.models.settings import DENSE_FAMILIES, FAMILIES, class_of, family_of, setting_problems
from ciuic.config.sections.model import PRESETS, Model
from ciuic.messages import Message, join
from ciuic.system.errors import located, plainly, required

# Our key → their names for it (older files have other ones), and what their null means.
_KEYS: Mapping[str, tuple[tuple[str, ...], int | None]] = {
    "vocab_size": (("vocab_size",), None),
    "hidden_size": (("hidden_size",), None),
    "intermediate_size": (("intermediate_size",), None),
    "moe_intermediate_size": (("moe_intermediate_size",), None),
    "layers": (("num_hidden_layers",), None),
    "dense_layers": (("first_k_dense_replace",), 0),
    "attention_heads": (("num_attention_heads",), None),
    "q_lora_rank": (("q_lora_rank",), 0),
    "kv_lora_rank": (("kv_lora_rank",), None),
    "qk_nope_head_dim": (("qk_nope_head_dim",), None),
    "qk_rope_head_dim": (("qk_rope_head_dim",), None),
    "v_head_dim": (("v_head_dim",), None),
    "routed_experts": (("n_routed_experts", "num_local_experts", "num_experts"), None),
    "shared_experts": (("n_shared_experts",), None),
    "experts_per_token": (("num_experts_per_tok",), None),
    "expert_groups": (("n_group",), 1),
    "groups_per_token": (("topk_group",), 1),
    "routed_scaling_factor": (("routed_scaling_factor",), None),
    "initializer_range": (("initializer_range",), None),
}
_INDEXERS: Mapping[str, tuple[tuple[str, ...], int | None]] = {
    "index_topk": (("index_topk",), None),
    "index_heads": (("index_n_heads",), None),
    "index_head_dim": (("index_head_dim",), None),
}
_BALANCE: Mapping[str, tuple[tuple[str, ...], int | None]] = {"balance_loss_weight": (("aux_loss_alpha",), 0)}
_DENSE = ("vocab_size", "hidden_size", "intermediate_size", "layers", "attention_heads", "initializer_range")
_OPTIONAL = frozenset({"initializer_range", "balance_loss_weight"})
_CHOSEN = frozenset(
    {"index_topk", "balance_loss_weight"}
)  # no weight's size depends on them: the recipe may differ
# Other parts take their place in V4; transformers' configuration has them.
_NOT_IN_V4 = frozenset(
    {
        "intermediate_size",
        "dense_layers",
        "kv_lora_rank",
        "qk_nope_head_dim",
        "qk_rope_head_dim",
        "v_head_dim",
        "expert_groups",
        "groups_per_token",
    }
)


def shaped(model: Model) -> tuple[Model, list[str]]:
    """[model] with the shape that `preset`, `hf_config` or `init_from` has, and what is wrong (`model.key: sentence`).

    A key set beside a preset counts; one set beside a config.json must say the same.
    """
    named = [key for key in ("preset", "hf_config", "init_from") if getattr(model, key)]
    if len(named) > 1:
        return model, [located(f"model.{named[0]}", Message("models.several_sources", other=named[1]))]
    taken: dict[str, Any] = {}
    problems: list[str] = []
    if model.preset:
        taken = {key: its for key, its in PRESETS[model.preset].items() if key not in model.model_fields_set}
    elif named:
        key = named[0]
        try:
            model = _located(model, key)
        except hub.HubError as error:
            return model, [located(f"model.{key}", error)]
        path = config_file(model)
        found, problems = _read(path, weights=bool(model.init_from))
        if not problems:
            taken, problems = shape_in(found)
            problems = [located(path, text) for text in problems or setting_problems(found)]
            if problems:
                problems[-1] = join([problems[-1], Message("models.or_custom_script")])
        if problems:
            return model, [located(f"model.{key}", text) for text in problems]
        problems = differences(model, taken)
        taken = {key: its for key, its in taken.items() if key not in _CHOSEN & model.model_fields_set}
    family = taken.get("family", model.family)
    problems += _foreign(model, family)
    if family == "deepseek_v2" or (model.init_from and "router_bias_speed" not in model.model_fields_set):
        taken["router_bias_speed"] = 0.0
    return model.model_copy(update=taken), problems


def _located(model: Model, key: str) -> Model:
    """[model] with a local path under `key`: a folder for `init_from`, a file for `hf_config`."""
    place = getattr(model, key)
    if hub.is_name(place):
        place = str(hub.resolve(place, weights=False))
    if key == "init_from" and os.path.basename(place) == CONFIG:  # noqa: PTH119 - stays text
        place = str(Path(place).parent)
    if key == "hf_config" and os.path.isdir(place):  # noqa: PTH112 - Path's raises for an overlong name
        place = str(Path(place) / CONFIG)
    return model.model_copy(update={key: place})


def _foreign(model: Model, family: str) -> list[str]:
    """Keys that are set and that a network of this family has nothing for."""
    found: list[str] = []
    if family == "deepseek_v2" and "router_bias_speed" in model.model_fields_set and model.router_bias_speed:
        found.append(located("model.router_bias_speed", Message("models.no_router_bias")))
    if family != "deepseek_v3" and model.mtp_loss_weight:
        found.append(located("model.mtp_loss_weight", Message("models.mtp_needs_v3")))
    if family == "deepseek_v4":
        given = model.changed(sorted(_NOT_IN_V4))
        found += [located(f"model.{key}", Message("models.not_in_v4")) for key in given]
    return found


def config_file(model: Model) -> Path:
    """The config.json that `hf_config` or `init_from` names."""
    return model.config_file or Path(CONFIG)


def shape_in(found: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """The keys of [model] as this config.json has them, and what is wrong with it."""
    taken: dict[str, Any] = {}
    problems: list[str] = []
    family = family_of(found)
    for key, (names, null) in _keys_of(family).items():
        name = next((name for name in names if name in found), None)
        if name is None:
            problems += [] if key in _OPTIONAL else [Message("models.key_missing", key=names[0])]
            continue
        value = null if found[name] is None else found[name]
        try:
            taken[key] = getattr(Model.model_validate({key: value}), key)
        except ValidationError as error:
            why = required(error.errors(include_url=False)[0])
            problems.append(Message("models.invalid_value", key=name, value=repr(value), why=why))
    if family:
        taken["family"] = family
    if family in DENSE_FAMILIES and "layers" in taken:
        taken["dense_layers"] = taken["layers"]
    return taken, problems


def _keys_of(family: str) -> Mapping[str, tuple[tuple[str, ...], int | None]]:
    if family in DENSE_FAMILIES:
        return {key: _KEYS[key] for key in _DENSE}
    if family == "deepseek_v4":
        return {key: its for key, its in _KEYS.items() if key not in _NOT_IN_V4}
    return {**_KEYS, **{"deepseek_v2": _BALANCE, "deepseek_v32": _INDEXERS}.get(family, {})}


def differences(model: Model, taken: Mapping[str, Any]) -> list[str]:
    """Where a key that is set says something else than the weights (`model.key: sentence`)."""
    conflict = partial(Message, "models.conflict", path=config_file(model))
    return [
        located(f"model.{key}", conflict(ours=repr(getattr(model, key)), theirs=repr(value)))
        for key, value in taken.items()
        if key in model.model_fields_set and key not in _CHOSEN and getattr(model, key) != value
    ]


def _quantised(found: Mapping[str, Any]) -> bool:
    """Whether the weights are in a form that the start cannot multiply out: DeepSeek's own fp8 it can, not V4's."""
    form = found.get("quantization_config") or {}
    method = form.get("quant_method") if isinstance(form, dict) else None
    return bool(form) and (method != "fp8" or family_of(found) == "deepseek_v4")


def _no_model(path: Path) -> str:
    """What was named instead of a model folder, if that explains why this config.json is missing."""
    if os.path.isfile(path.parent):  # noqa: PTH113 - Path's raises for an overlong name
        return Message("models.file_not_folder", path=path.parent)
    if not os.path.lexists(path) and os.path.lexists(path.parent / "adapter_config.json"):
        return Message("models.adapter", path=path.parent)
    return ""


def _read(path: Path, *, weights: bool) -> tuple[dict[str, Any], list[str]]:
    """The config.json, and what is wrong with it, or with the weights beside it."""
    try:
        found = read_object(path)
    except (OSError, ValueError) as error:
        return {}, [_no_model(path) or Message("models.unreadable", path=path, why=plainly(error))]
    if not family_of(found):
        kind, known = found.get("model_type"), ", ".join(FAMILIES)
        return {}, [Message("models.unsupported_family", path=path, kind=repr(kind), known=known)]
    name, family = class_of(found), family_of(found).replace("_", "")
    if name and name.lower() not in {f"{family}forcausallm", f"{family}model"}:  # a classifier, or other code
        return {}, [Message("models.other_task", path=path, name=name)]
    problems: list[str] = []
    if weights and _quantised(found):
        v4 = family_of(found) == "deepseek_v4"
        problems.append(Message("models.quantized_v4" if v4 else "models.quantized", path=path.parent))
    # The weights of a hub snapshot are fetched at submission.
    if weights and not hub.cache_of(path.parent) and (problem := weights_problem(path.parent)):
        problems.append(problem)
    return found, problems
