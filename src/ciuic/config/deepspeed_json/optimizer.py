"""The JSON's `optimizer` and its peak learning rate as [optimizer] settings."""

from collections.abc import Mapping
from typing import Any

from ciuic.config.deepspeed_json.keys import AUTO
from ciuic.config.deepspeed_json.scheduler import RATE_PARAMETERS, Parameters
from ciuic.config.deepspeed_json.translation import Translation
from ciuic.messages import Message

_DEFAULT_RATE, _DEFAULT_ADAGRAD_RATE = 1e-3, 1e-2
# These choose a kernel, which the trainer does itself.
_IMPLEMENTATION = frozenset({"torch_adam", "fused", "foreach", "set_grad_none", "fp32_optimizer_states"})
# Any other value makes a different optimizer.
_FIXED: Mapping[str, object] = {
    "bias_correction": True,
    **dict.fromkeys(("amsgrad", "maximize", "nesterov"), False),
    **dict.fromkeys(("dampening", "lr_decay", "initial_accumulator_value"), 0),
}
_SETTINGS = {"betas": "beta2", "momentum": "beta1", "eps": "eps", "weight_decay": "weight_decay"}
# Each optimizer's parameters, with DeepSpeed's defaults. Of `betas` only the second differs from ours.
_ADAM = {"betas": 0.999, "eps": 1e-8, "weight_decay": 0.0}
_DEFAULTS: Mapping[str, Mapping[str, float]] = {
    "adam": _ADAM,
    "adamw": _ADAM,
    "lion": {"betas": 0.999, "weight_decay": 0.0},
    "adagrad": {"eps": 1e-10, "weight_decay": 0.0},
    "sgd": {"momentum": 0.0, "weight_decay": 0.0},
}


def translate_rate(translation: Translation, optimizer: Mapping[str, Any], scheduler: Parameters) -> None:
    """Set the peak rate. Most of DeepSpeed's schedulers overwrite the optimizer's rate with their own."""
    own = optimizer.get("params", {}).get("lr")
    key, default = RATE_PARAMETERS.get(scheduler.scheduler, ("", None))
    scheduled, source = scheduler.unread.pop(key, None), f"scheduler.params.{key}"
    unset = not translation.is_set("optimizer.lr")
    if scheduled not in (None, AUTO):
        translation.give("optimizer.lr", scheduled, source)
    elif scheduled is None and default and unset:
        _default_rate(translation, default, source)
    else:
        if own not in (None, AUTO):
            translation.give("optimizer.lr", own, "optimizer.params.lr")
        elif own is None and scheduled is None and unset and "type" in optimizer and translation.from_file:
            rate = _DEFAULT_ADAGRAD_RATE if str(optimizer["type"]).lower() == "adagrad" else _DEFAULT_RATE
            _default_rate(translation, rate, "optimizer.params.lr")
        return
    if own not in (None, AUTO, translation.config.optimizer.lr):
        translation.ignore("optimizer.params.lr", Message("deepspeed.rate_overridden", key=source))


def translate_optimizer(translation: Translation, table: Mapping[str, Any]) -> None:
    """Fill in [optimizer], except for the rate."""
    kind, params = table.get("type", AUTO), table.get("params", {})
    name = str(kind).lower()
    if name not in {*_DEFAULTS, AUTO}:
        # Muon's rates are not ours: DeepSpeed scales the update otherwise, and clips it after that.
        reason = Message("deepspeed.muon") if name == "muon" else Message("deepspeed.unknown_optimizer")
        translation.refuse("optimizer.type", kind, reason)
        return
    defaults = dict(_DEFAULTS.get(name, _ADAM))
    for key, value in params.items():
        if value != AUTO and key not in {"lr", "adam_w_mode", *_IMPLEMENTATION}:
            _parameter(translation, str(kind), key, value)
    if kind == AUTO:
        return
    if name == "adam" and params.get("adam_w_mode", True):
        name = "adamw"
    if name == "adamw" and params.get("torch_adam"):
        defaults["weight_decay"] = 0.01
    if (translation.get("optimizer.name"), name) == ("muon", "adamw"):  # Muon uses AdamW's settings
        translation.ignore("optimizer.type", Message("deepspeed.recipe_sets", key="optimizer.name"))
    else:
        translation.give("optimizer.name", name, "optimizer.type")
    for key, value in defaults.items():
        if translation.from_file and key not in params:
            translation.default(f"optimizer.{_SETTINGS[key]}", value)


def _default_rate(translation: Translation, rate: float, source: str) -> None:
    if translation.config.model.init_from:  # no default suits fine-tuning: the recipe is refused
        return
    translation.put("optimizer.lr", rate)
    translation.warn(f"deepspeed.{source}", Message("deepspeed.default_rate", rate=rate))


def _parameter(translation: Translation, kind: str, key: str, value: Any) -> None:
    source = f"optimizer.params.{key}"
    if key == "max_grad_norm":
        translation.fail(f"deepspeed.{source}", Message("deepspeed.use_instead", place="gradient_clipping"))
    elif key in _FIXED:
        if value != _FIXED[key]:
            why = Message("deepspeed.optimizer_variant", name=kind)
            translation.refuse(source, value, Message("deepspeed.unsupported", why=why))
    elif key not in _DEFAULTS.get(kind.lower(), _ADAM):
        translation.refuse(source, value, Message("deepspeed.no_such_parameter", name=kind))
    elif key != "betas":
        translation.give(f"optimizer.{_SETTINGS[key]}", value, source)
    elif isinstance(value, list) and len(value) == 2:
        translation.give("optimizer.beta1", value[0], source)
        translation.give("optimizer.beta2", value[1], source)
    else:
        translation.refuse(source, value, Message("deepspeed.betas"))
