"""The JSON's `zero_optimization` as the stage and the offload settings of [deepspeed]."""

from collections.abc import Mapping
from typing import Any

from ciuic.config.deepspeed_json.keys import AUTO
from ciuic.config.deepspeed_json.translation import Translation
from ciuic.messages import Message

# Offload table → the switch that older versions of DeepSpeed had for it.
OFFLOADS: Mapping[str, str] = {"offload_optimizer": "cpu_offload", "offload_param": "cpu_offload_param"}
_LOWEST_STAGE: Mapping[str, int] = {
    "offload_optimizer": 1,
    "cpu_offload": 1,
    "overlap_comm": 2,
    "offload_param": 3,
    "cpu_offload_param": 3,
}
_STAGE = "deepspeed.zero_stage"


def translate_zero(translation: Translation, zero: Mapping[str, Any]) -> dict[str, Any]:
    """Set stage and offloading, once the precision is known. Returns the table without keys that the stage ignores."""
    in_recipe = translation.is_set(_STAGE)
    _stage(translation, zero)
    stage, kept = translation.get(_STAGE), dict(zero)
    for key, lowest in _LOWEST_STAGE.items():
        if stage < lowest and _requested(zero.get(key)):
            del kept[key]
            translation.ignore(f"zero_optimization.{key}", Message("deepspeed.unused_at_stage", stage=stage))
    _offload(translation, kept)
    if stage == 0 and not in_recipe and (dtype := translation.config.precision.dtype) != "fp32":
        translation.put(_STAGE, 1)
        translation.warn(_STAGE, Message("deepspeed.stage_raised", dtype=dtype))
    return kept


def _stage(translation: Translation, zero: Mapping[str, Any]) -> None:
    ours = translation.config.deepspeed
    if zero.get("stage", AUTO) != AUTO:
        translation.give(_STAGE, zero["stage"], "zero_optimization.stage")
        if translation.get(_STAGE) == 0:
            translation.default("precision.dtype", "fp32")
    elif "stage" not in zero and translation.from_file:
        needs_zero = ours.expert_parallel > 1 or ours.offload_optimizer
        if not needs_zero and not any(_requested(zero.get(key)) for key in _LOWEST_STAGE):
            translation.default(_STAGE, 0)


def _requested(value: Any) -> bool:
    return (value.get("device") if isinstance(value, dict) else value) not in (None, False, "none", AUTO)


def _offload(translation: Translation, zero: Mapping[str, Any]) -> None:
    for key, old in OFFLOADS.items():
        device, source = zero.get(key, {}).get("device", AUTO), f"zero_optimization.{key}.device"
        if device in ("cpu", "nvme", "none"):
            translation.give(f"deepspeed.{key}", device != "none", source)
            if device == "nvme":  # DeepSpeed's swap files would be outside the checkpoint's manifest
                translation.warn(f"deepspeed.{source}", Message("deepspeed.nvme_in_memory"))
        elif device != AUTO:
            translation.refuse(source, device, Message("deepspeed.offload_device"))
        elif zero.get(old, AUTO) != AUTO:
            translation.give(f"deepspeed.{key}", zero[old], f"zero_optimization.{old}")
