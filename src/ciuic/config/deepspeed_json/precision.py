"""The JSON's `fp16`, `bf16`, `fp8` and `torch_autocast` as `precision.dtype`."""

from collections.abc import Mapping
from typing import Any

from ciuic.config.deepspeed_json.keys import AUTO
from ciuic.config.deepspeed_json.translation import Translation
from ciuic.messages import Message

_DTYPE = "precision.dtype"
_AUTOCAST: Mapping[str, str] = {"bfloat16": "bf16", "float16": "fp16", "half": "fp16"}


def translate_precision(translation: Translation, settings: Mapping[str, Any]) -> None:
    """Set the format that the JSON enables. "auto" leaves it to the recipe; a file that enables none means fp32."""
    tables = {"bf16": settings.get("bfloat16", {}), **settings}
    switches = {name: tables.get(name, {}).get("enabled") for name in ("fp8", "fp16", "bf16")}
    for name, value in switches.items():
        if value not in (None, AUTO, True, False):
            translation.refuse(f"{name}.enabled", value, Message("deepspeed.boolean_expected"))
    enabled = [name for name, value in switches.items() if value and value != AUTO]
    if "fp8" in enabled and (layout := tables["fp8"].get("format", AUTO)) not in ("HYBRID", AUTO):
        translation.refuse("fp8.format", layout, Message("deepspeed.fp8_format"))
    if "fp16" in enabled and len(enabled) > 1:
        translation.fail("deepspeed.fp16", Message("deepspeed.several_precisions"))
    elif enabled:
        translation.give(_DTYPE, enabled[0], f"{enabled[0]}.enabled")
    if settings.get("torch_autocast", {}).get("enabled"):
        _autocast(translation, settings["torch_autocast"], decided=bool(enabled))
    elif not enabled:
        _none_enabled(translation, switches)


def _autocast(translation: Translation, table: Mapping[str, Any], *, decided: bool) -> None:
    name = str(table.get("dtype", AUTO)).removeprefix("torch.")
    if not decided and name != AUTO:
        translation.give(_DTYPE, _AUTOCAST.get(name, name), "torch_autocast.dtype")
    dtype = translation.get(_DTYPE)
    translation.put(_DTYPE, dtype)
    translation.warn("deepspeed.torch_autocast", Message("deepspeed.autocast", dtype=dtype))


def _none_enabled(translation: Translation, switches: Mapping[str, Any]) -> None:
    dtype = translation.get(_DTYPE)
    if switches.get(dtype) == AUTO:
        return
    if switches["bf16"] not in (None, AUTO):
        translation.give(_DTYPE, "fp32", "bf16.enabled")
    elif translation.is_set(_DTYPE):
        if switches.get(dtype) is not None:
            translation.ignore(f"{dtype}.enabled", Message("deepspeed.recipe_sets", key=_DTYPE))
    elif translation.from_file and AUTO not in switches.values():
        translation.put(_DTYPE, "fp32")
