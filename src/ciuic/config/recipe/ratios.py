"""A warm-up written as a share of the run, as other trainers allow. It is stored as a whole number."""

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

from ciuic.config.recipe.values import coerce
from ciuic.config.run_config import RunConfig

_ALIAS = "warmup_ratio"


def ratio_of(value: object) -> float | None:
    """The share that `0.03` or "3%" stands for; None for anything that is not between 0 and 1."""
    text = str(value).strip()
    number = coerce(text.removesuffix("%"), float)
    if not isinstance(number, float):
        return None
    ratio = float(Fraction(str(number)) / 100) if text.endswith("%") and math.isfinite(number) else number
    return ratio if 0 < ratio < 1 else None


def warmup_ratio(recipe: Mapping[str, Any]) -> float | None:
    """The ratio under `schedule.warmup` or `schedule.warmup_ratio`, if the recipe has one of the two."""
    schedule = recipe.get("schedule")
    if not isinstance(schedule, Mapping) or schedule.keys() >= {"warmup", _ALIAS}:
        return None
    if coerce(schedule.get(_ALIAS), float) == 0:
        return 0.0
    return ratio_of(schedule.get("warmup", schedule.get(_ALIAS)))


def with_warmup(recipe: Mapping[str, Any], length: int) -> dict[str, Any]:
    """The recipe with this warm-up in place of its ratio."""
    schedule = {key: value for key, value in recipe["schedule"].items() if key != _ALIAS}
    return {**recipe, "schedule": schedule | {"warmup": length}}


def share_of_run(config: RunConfig, ratio: float) -> int:
    """This share of the run in the schedule's unit, rounded up like the Hugging Face Trainer's warm-up."""
    run, step = config.run, config.batch.tokens_per_step
    steps = run.steps or -(-run.tokens // step)
    total = steps if config.schedule.unit == "steps" else run.tokens or steps * step
    return math.ceil(Fraction(str(ratio)) * total)
