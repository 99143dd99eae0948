"""Sort the keys of a DeepSpeed JSON into usable ones, ones without effect, and unsupported features."""

from collections.abc import Mapping
from typing import Any

from contract.config.deepspeed_json.keys import AUTO, ELSEWHERE, KNOWN, REMOVED, TABLES, asked_for, suggestion
from contract.config.deepspeed_json.translation import Translation
from contract.config.recipe.values import coerce

# Training without these would not be what the file asks for.
_UNSUPPORTED: Mapping[str, str] = {
    "data_efficiency": "curriculum learning and token dropping are not supported",
    "gradient_allreduce_op": "gradients are always averaged",
    "sequence_parallel_size": "sequence parallelism is not supported",
    "tensor_parallel": "tensor parallelism is not supported",
    "weight_quantization": "it serves inference, which is not supported",
    "zero_optimization.zenflow": "updates that run late are not supported",
}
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
            translation.problems.append(f"deepspeed.{origin}.{name}: {reason}")
        elif reason := _without_effect(parent, key, value):
            translation.ignore(name, reason)
        elif name not in _KEYS and name not in _OPEN_TABLES:
            kept[key] = _number(translation, name, value) if parent in _NUMERIC else value
        elif isinstance(value, dict):
            kept[key] = _table(translation, name, value) if name in _KEYS else value
        elif value != AUTO:
            translation.refuse(f"{origin}.{name}", value, "a table was expected")
        elif name in _NUMERIC:
            kept[key] = {"stage" if name == "zero_optimization" else "enabled": AUTO}
    return kept


def _refusal(name: str) -> str:
    if name in _UNSUPPORTED:
        return f"{_UNSUPPORTED[name]}; remove the key, or run a custom script with [job] command"
    return "DeepSpeed has removed this feature; take the key out" if name in REMOVED else ""


def _without_effect(parent: str, key: str, value: Any) -> str:
    if key in _KEYS[parent]:
        return (
            "the trainer looks at the norm in each step" if key == "compute_grad_norm" and not value else ""
        )
    if parent or key not in ELSEWHERE:
        return f"unknown key{suggestion(key, _KEYS[parent])}"
    place = ELSEWHERE[key]
    return f"use {place} instead" if place.startswith("[") else place.partition(": ")[2]


def _number(translation: Translation, name: str, value: Any) -> Any:
    if not isinstance(value, str) or value == AUTO:
        return value
    for kind in (bool, int, float):
        if not isinstance(converted := coerce(value, kind), str):
            return converted
    translation.refuse(name, value, 'a number, "auto", true or false was expected')
    return AUTO
