"""The JSON's `optimizer` and its peak learning rate as [optimizer] settings."""

from collections.abc import Mapping
from typing import Any

from contract.config.deepspeed_json.keys import AUTO
from contract.config.deepspeed_json.scheduler import RATE_PARAMETERS, Parameters
from contract.config.deepspeed_json.translation import Translation
from contract.errors import located
from contract.messages import Message

_DEFAULT_RATE = 1e-3
# These choose a kernel, which the trainer does itself.
_IMPLEMENTATION = frozenset({"torch_adam", "fused", "foreach", "set_grad_none"})
# Any other value makes a different optimizer.
_FIXED: Mapping[str, bool] = {"bias_correction": True, "amsgrad": False, "maximize": False}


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
            _default_rate(translation, _DEFAULT_RATE, "optimizer.params.lr")
        return
    if own not in (None, AUTO, translation.config.optimizer.lr):
        translation.ignore("optimizer.params.lr", Message("deepspeed.rate_overridden", key=source))


def translate_optimizer(translation: Translation, table: Mapping[str, Any]) -> None:
    """Fill in [optimizer], except for the rate."""
    kind, params = table.get("type", AUTO), table.get("params", {})
    name = str(kind).lower()
    if name not in {"adam", "adamw", AUTO}:
        offered = Message("deepspeed.adamw_only")
        if name == "muon":
            # Its rates are not ours: DeepSpeed scales the update otherwise, and clips it after that.
            offered = Message("deepspeed.muon")
        translation.refuse("optimizer.type", kind, offered)
        return
    for key, value in params.items():
        if value != AUTO and key not in {"lr", "adam_w_mode", *_IMPLEMENTATION}:
            _parameter(translation, key, value)
    if kind == AUTO:
        return
    if translation.config.optimizer.name != "adamw":
        translation.ignore("optimizer.type", Message("deepspeed.recipe_sets", key="optimizer.name"))
    decoupled = name == "adamw" or params.get("adam_w_mode", True)
    if translation.from_file and "betas" not in params:
        translation.default("optimizer.beta2", 0.999)
    if translation.from_file and "weight_decay" not in params:
        translation.default("optimizer.weight_decay", 0.01 if decoupled and params.get("torch_adam") else 0.0)
    if not decoupled and translation.config.optimizer.weight_decay:
        translation.refuse("optimizer.params.adam_w_mode", decoupled, Message("deepspeed.coupled_decay"))


def _default_rate(translation: Translation, rate: float, source: str) -> None:
    translation.put("optimizer.lr", rate)
    translation.warnings.append(located(f"deepspeed.{source}", Message("deepspeed.default_rate", rate=rate)))


def _parameter(translation: Translation, key: str, value: Any) -> None:
    source = f"optimizer.params.{key}"
    if key in {"eps", "weight_decay"}:
        translation.give(f"optimizer.{key}", value, source)
    elif key == "betas" and isinstance(value, list) and len(value) == 2:
        translation.give("optimizer.beta1", value[0], source)
        translation.give("optimizer.beta2", value[1], source)
    elif key == "betas":
        translation.refuse(source, value, Message("deepspeed.betas"))
    elif key == "max_grad_norm":
        translation.problems.append(
            located(f"deepspeed.{source}", Message("deepspeed.use_instead", place="gradient_clipping"))
        )
    elif key not in _FIXED:
        translation.ignore(source, Message("deepspeed.no_such_parameter", name="AdamW"))
    elif value != _FIXED[key]:
        translation.refuse(source, value, Message("deepspeed.adamw_variant"))
