"""Sort the keys of a DeepSpeed JSON into usable ones, ones without effect, and unsupported features."""

import math
from collections.abc import Mapping
from typing import Any

from ciuic.config.deepspeed_json.keys import (
    AUTO,
    KNOWN,
    NOT_PASSED,
    REMOVED,
    TABLES,
    UNSUPPORTED,
    asked_for,
    unknown_key,
    why_not_passed,
)
from ciuic.config.deepspeed_json.translation import Translation
from ciuic.config.recipe.values import coerce
from ciuic.messages import Message

# Key → (the value that the trainer needs, the reason). None of them changes what is computed.
_FIXED: Mapping[str, tuple[object, str]] = {
    "zero_optimization.compute_grad_norm": (True, "deepspeed.norm_required"),
    "zero_optimization.elastic_checkpoint": (False, "deepspeed.own_checkpoints"),
    "zero_optimization.load_from_fp32_weights": (True, "deepspeed.own_checkpoints"),
    "zero_optimization.parameter_alignment": (False, "deepspeed.own_checkpoints"),
    "zero_optimization.pipeline_loading_checkpoint": (False, "deepspeed.own_checkpoints"),
    "zero_optimization.offload_optimizer.ratio": (1, "deepspeed.whole_offload"),
    "zero_optimization.offload_optimizer.super_offload": (False, "deepspeed.whole_offload"),
}
_GPU_ONLY = frozenset(
    f"zero_optimization.zero_quantized_{part}" for part in ("weights", "gradients", "nontrainable_weights")
)
_TOP_LEVEL = KNOWN | {"scheduler", "torch_autocast"}
_KEYS: Mapping[str, frozenset[str]] = {"": _TOP_LEVEL, "scheduler": frozenset({"type", "params"}), **TABLES}
_OPEN_TABLES = frozenset({"optimizer.params", "scheduler.params", "torch_autocast", "expert_parallel", "aio"})
# Tables in which DeepSpeed converts "true" and "5e8", and takes no other text.
_NUMERIC = frozenset({"fp16", "bf16", "bfloat16", "zero_optimization"})


def screen(translation: Translation, settings: Mapping[str, Any]) -> dict[str, Any]:
    """The usable keys, with a table wherever one belongs. The others are reported."""
    wanted = asked_for(settings)
    if isinstance(zero := wanted.get("zero_optimization"), bool):  # DeepSpeed's oldest form
        wanted["zero_optimization"] = {"stage": int(zero)}
    return _table(translation, "", wanted)


def _table(translation: Translation, parent: str, table: Mapping[str, Any]) -> dict[str, Any]:
    kept = {}
    origin = "config" if translation.from_file else "inline"
    for key, value in table.items():
        name = f"{parent}.{key}" if parent else key
        if reason := _refusal(name):
            translation.fail(f"deepspeed.{origin}.{name}", reason)
        elif name in _GPU_ONLY and coerce(value, bool) is True and not translation.config.job.gpus_per_node:
            translation.refuse(name, value, Message("deepspeed.gpu_only"))
        elif reason := _without_effect(parent, key) or _overruled(name, value):
            translation.ignore(name, reason)
        elif name not in _KEYS and name not in _OPEN_TABLES:
            kept[key] = _number(translation, name, value) if parent in _NUMERIC else value
        elif isinstance(value, dict):
            kept[key] = _table(translation, name, value) if name in _KEYS else value
        elif value != AUTO:
            translation.refuse(f"{origin}.{name}", value, Message("deepspeed.table_expected"))
        elif name in _NUMERIC:
            kept[key] = {"stage" if name == "zero_optimization" else "enabled": AUTO}
    return kept


def _refusal(name: str) -> str:
    if name in UNSUPPORTED:
        return Message("deepspeed.unsupported", why=Message(UNSUPPORTED[name]))
    return Message("deepspeed.removed") if name in REMOVED else ""


def _overruled(name: str, value: Any) -> str:
    """Why this value of a known key is not passed on, "" if it is."""
    if value == AUTO:
        return ""
    if name in _FIXED:
        needed, code = _FIXED[name]
        return "" if coerce(value, type(needed)) == needed else Message(code)
    if name == "steps_per_print" and not (isinstance(value, int | float) and 0 < value < math.inf):
        return Message("deepspeed.csv_monitor")
    return ""


def _without_effect(parent: str, key: str) -> str:
    if key in _KEYS[parent]:
        return ""
    if parent or key not in NOT_PASSED:
        return unknown_key(key, _KEYS[parent])
    return why_not_passed(key)


def _number(translation: Translation, name: str, value: Any) -> Any:
    if not isinstance(value, str) or value == AUTO:
        return value
    for kind in (bool, int, float):
        if not isinstance(converted := coerce(value, kind), str):
            return converted
    translation.refuse(name, value, Message("deepspeed.number_expected"))
    return AUTO
