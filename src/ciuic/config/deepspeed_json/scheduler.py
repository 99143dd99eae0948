"""The JSON's `scheduler` as [schedule] settings that give the same learning rate at every step.

As with the Hugging Face Trainer, a value in both must agree, and "auto" takes the recipe's value.
"""

from collections.abc import Callable, Mapping
from typing import Any

from ciuic.config.deepspeed_json.keys import AUTO
from ciuic.config.deepspeed_json.translation import Translation
from ciuic.config.recipe.values import coerce
from ciuic.config.sections.schedule import OneCycle, RangeTest
from ciuic.messages import Message

# Scheduler → the parameter that replaces the optimizer's rate, and DeepSpeed's default for it.
RATE_PARAMETERS: Mapping[str, tuple[str, float | None]] = {
    "WarmupLR": ("warmup_max_lr", None),
    "WarmupDecayLR": ("warmup_max_lr", 1e-3),
    "OneCycle": ("cycle_max_lr", None),
    "LRRangeTest": ("lr_range_test_min_lr", 1e-3),
}
_DEFAULT_WARMUP = 1000
_SHORTEST_WARMUP = 2


class Parameters:
    """The scheduler's parameters. Each is removed when it is read, so the unused ones remain."""

    def __init__(self, translation: Translation, table: Mapping[str, Any]) -> None:
        self.translation = translation
        self.scheduler = str(table.get("type", ""))
        self.unread = {key: _uniform(value) for key, value in table.get("params", {}).items()}

    def take(self, key: str, where: str, default: Any = None) -> None:
        """Set `where` from the parameter, or to DeepSpeed's default if neither the JSON nor the recipe has it."""
        value = self.unread.pop(key, None)
        if value is None and default is not None:
            self.translation.default(where, default)
        elif value not in (None, AUTO):
            self.translation.give(where, value, f"scheduler.params.{key}")

    def take_steps(self, key: str, where: str, default: int | None = None) -> None:
        """`take` for a number of steps."""
        if type(steps := coerce(self.unread.get(key), int)) is int:
            self.unread[key] = steps * self.step
        self.take(key, where, default and default * self.step)

    def take_ratio(self, key: str, where: str) -> None:
        """`take` for a rate that [schedule] has as a fraction of the peak."""
        if type(rate := coerce(self.unread.get(key), float)) in (int, float):
            self.unread[key] = rate / self.translation.config.optimizer.lr
        self.take(key, where, 0.0)

    def take_table(self, keys: Mapping[str, Any], where: str) -> None:
        """Move these parameters into a table of [schedule] that has the same names."""
        given = {key: value for key in keys if (value := self.unread.pop(key, AUTO)) != AUTO}
        ours = self.translation.get(where).model_dump(exclude_unset=True)
        agrees = ours | given == given | ours
        self.translation.give(where, ours | given, "scheduler.params", agrees=agrees)

    @property
    def step(self) -> int:
        """One step in the unit of [schedule]."""
        config = self.translation.config
        return config.batch.tokens_per_step if config.schedule.unit == "tokens" else 1


def translate_scheduler(parameters: Parameters) -> None:
    """Fill in [schedule]. The batch size and the peak rate must be known."""
    translation, name = parameters.translation, parameters.scheduler
    if name not in _SCHEDULERS:
        translation.refuse(
            "scheduler.type", name, Message("deepspeed.unknown_scheduler", names=", ".join(_SCHEDULERS))
        )
        return
    kind, translate = _SCHEDULERS[name]
    translation.give("schedule.kind", kind, "scheduler.type")
    translation.default("schedule.deepspeed_timing", value=True)
    translation.default("schedule.layerwise", value=False)
    translate(parameters)
    for key in ("last_batch_iteration", "last_epoch"):
        if (start := parameters.unread.pop(key, -1)) not in (-1, AUTO):
            translation.refuse(f"scheduler.params.{key}", start, Message("deepspeed.scheduler_start"))
    for key, value in parameters.unread.items():
        translation.refuse(
            f"scheduler.params.{key}", value, Message("deepspeed.no_such_parameter", name=name)
        )


def _uniform(value: Any) -> Any:
    """DeepSpeed takes a list with one value per parameter group."""
    return value[0] if isinstance(value, list) and value and value.count(value[0]) == len(value) else value


def _warmup(parameters: Parameters) -> None:
    translation = parameters.translation
    parameters.take("warmup_type", "schedule.warmup_type", "log")
    parameters.take_steps("warmup_num_steps", "schedule.warmup", _DEFAULT_WARMUP)
    translation.put(
        "schedule.warmup", max(translation.config.schedule.warmup, _SHORTEST_WARMUP * parameters.step)
    )


def _warmup_constant(parameters: Parameters) -> None:
    _warmup(parameters)
    parameters.take_ratio("warmup_min_lr", "schedule.warmup_min_ratio")


def _warmup_decay(parameters: Parameters) -> None:
    _warmup_constant(parameters)
    parameters.take_steps("total_num_steps", "schedule.length")
    start = parameters.translation.config.schedule.warmup_min_ratio
    parameters.translation.give("schedule.floor_ratio", start, "scheduler.params.warmup_min_lr")


def _warmup_cosine(parameters: Parameters) -> None:
    _warmup(parameters)
    parameters.take("warmup_min_ratio", "schedule.warmup_min_ratio")
    parameters.take_steps("total_num_steps", "schedule.length")
    parameters.take("cos_min_ratio", "schedule.floor_ratio", 1e-4)


def _one_cycle(parameters: Parameters) -> None:
    parameters.translation.give("schedule.warmup", 0, "scheduler.type")
    parameters.take_ratio("cycle_min_lr", "schedule.floor_ratio")
    if parameters.translation.config.optimizer.name in {"sgd", "adagrad"}:  # DeepSpeed cycles only `betas`
        parameters.unread["cycle_momentum"] = False
    parameters.take_table(OneCycle.model_fields, "schedule.one_cycle")


def _range_test(parameters: Parameters) -> None:
    parameters.translation.give("schedule.warmup", 0, "scheduler.type")
    parameters.take_table(RangeTest.model_fields, "schedule.range_test")


def _cosine_annealing(parameters: Parameters) -> None:
    parameters.translation.give("schedule.warmup", 0, "scheduler.type")
    parameters.take_steps("T_max", "schedule.length")
    parameters.take_ratio("eta_min", "schedule.floor_ratio")
    config, step = parameters.translation.config, parameters.step
    if (length := config.schedule.length) and not 0 < config.run.steps * step <= length:
        parameters.translation.refuse(
            "scheduler.params.T_max", length // step, Message("deepspeed.after_t_max")
        )


_SCHEDULERS: Mapping[str, tuple[str, Callable[[Parameters], None]]] = {
    "WarmupLR": ("constant", _warmup_constant),
    "WarmupDecayLR": ("linear", _warmup_decay),
    "WarmupCosineLR": ("cosine", _warmup_cosine),
    "OneCycle": ("one_cycle", _one_cycle),
    "LRRangeTest": ("range_test", _range_test),
    "CosineAnnealingLR": ("cosine", _cosine_annealing),
}
