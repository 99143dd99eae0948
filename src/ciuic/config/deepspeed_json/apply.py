"""Translate a DeepSpeed JSON into our own settings, once, when a recipe is loaded.

A setting that the recipe leaves out takes the JSON's value; one that it sets must agree.
"""

import json
from collections.abc import Mapping
from typing import Any

from ciuic.config.deepspeed_json.keys import (
    KNOWN,
    NOT_PASSED,
    OWNED,
    REMOVED,
    TAKEN,
    unknown_key,
    why_not_passed,
)
from ciuic.config.deepspeed_json.optimizer import translate_optimizer, translate_rate
from ciuic.config.deepspeed_json.precision import translate_precision
from ciuic.config.deepspeed_json.scheduler import Parameters, translate_scheduler
from ciuic.config.deepspeed_json.screen import screen
from ciuic.config.deepspeed_json.translation import Translation
from ciuic.config.deepspeed_json.zero import OFFLOADS, translate_zero
from ciuic.config.recipe.values import coerce
from ciuic.config.run_config import RunConfig
from ciuic.config.sections.deepspeed import without_auto
from ciuic.messages import Message

_TRANSLATED = frozenset({*OWNED, "optimizer", "scheduler", "fp8", "torch_autocast"})


def translate(config: RunConfig) -> Translation:
    """Translate the JSON and move the rest of it to `deepspeed.inline`, so that later edits of the file do not matter."""
    feed = Translation(config=config)
    try:
        document = config.deepspeed.document()
    except ValueError:  # reported by the section itself, like a file beside an inline table
        return feed
    if feed.from_file and config.deepspeed.inline:
        return feed
    if config.job.command:  # another program reads the JSON its own way
        remaining = config.deepspeed.settings()
        for key in sorted(document.keys() - {*KNOWN, *NOT_PASSED, *REMOVED}):
            feed.ignore(key, unknown_key(key, KNOWN))
    else:
        remaining = _sections(feed, screen(feed, document))
    if config.job.gpus_per_node and feed.config.precision.dtype == "fp32" != config.precision.dtype:
        feed.warn("precision.dtype", Message("deepspeed.defaults_to_fp32"))
    for key in remaining:
        if not _storable(remaining[key]):
            feed.fail(f"deepspeed.{key}", Message("deepspeed.not_storable"))
    feed.put("deepspeed.inline", remaining)
    feed.put("deepspeed.config", "")
    return feed


def unusable(config: RunConfig) -> list[str]:
    """Problems of a run's changed `deepspeed.inline`, which goes to DeepSpeed without another translation."""
    feed, settings = Translation(config=config), config.deepspeed.inline
    if not config.job.command:
        screen(feed, settings)
        for key in sorted(settings.keys() & {"scheduler", "torch_autocast"}):
            feed.ignore(key, why_not_passed(key))
    return [*translate(config).problems, *feed.warnings]


def _storable(value: Any) -> bool:
    try:
        json.dumps(value, allow_nan=False, ensure_ascii=False, default=str).encode()
    except ValueError:
        return False
    return True


def _sections(feed: Translation, settings: dict[str, Any]) -> dict[str, Any]:
    """Fill in our sections; returns the keys that go to DeepSpeed as they are."""
    given, optimizer = without_auto(settings), settings.get("optimizer", {})
    scheduler = Parameters(feed, settings.get("scheduler", {}))
    _batch(feed, given)
    translate_precision(feed, settings)
    translate_rate(feed, optimizer, scheduler)
    translate_optimizer(feed, optimizer)
    if "type" in given.get("scheduler", {}):
        translate_scheduler(scheduler)
    elif "scheduler" in given:
        feed.ignore("scheduler", Message("deepspeed.no_type"))
    if "gradient_clipping" in given:
        feed.give("optimizer.gradient_clipping", given["gradient_clipping"], "gradient_clipping")
    if (apart := given.get("expert_parallel", {})).get("enabled"):
        feed.give("deepspeed.expert_parallel", apart.get("autoep_size", 1), "expert_parallel.autoep_size")
    zero = translate_zero(feed, settings.get("zero_optimization", {}))
    return rest(given | {"zero_optimization": without_auto(zero)})


def rest(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The JSON without what has become ours: said twice, the two could drift apart."""
    kept = {key: value for key, value in settings.items() if key not in _TRANSLATED}
    for name in TAKEN & kept.keys():
        inner = {key: value for key, value in kept[name].items() if key != "enabled"}
        kept.pop(name)
        if inner:
            kept["bf16" if name == "bfloat16" else name] = inner
    if isinstance(apart := kept.pop("expert_parallel", None), dict):
        further = {key: value for key, value in apart.items() if key not in {"enabled", "autoep_size"}}
        kept |= {"expert_parallel": further} if further else {}
    if isinstance(zero := kept.pop("zero_optimization", None), dict):
        ours = {"stage", *OFFLOADS, *OFFLOADS.values()}
        further = {key: value for key, value in zero.items() if key not in ours}
        further |= {key: details for key in OFFLOADS if (details := _offload_details(zero.get(key)))}
        kept |= {"zero_optimization": further} if further else {}
    return kept


def _offload_details(table: Any) -> dict[str, Any]:
    """What a table says of how to offload, unless it says not to."""
    if not isinstance(table, dict) or table.get("device") == "none":
        return {}
    return {key: value for key, value in table.items() if key != "device"}


def _batch(feed: Translation, settings: Mapping[str, Any]) -> None:
    """Two of global batch, micro-batch and accumulation give the third, as in DeepSpeed."""
    ranks, earlier = feed.config.job.world_size, len(feed.problems)
    for key in ("train_batch_size", "train_micro_batch_size_per_gpu"):
        if key in settings:
            feed.give(OWNED[key], settings[key], key)
    steps = coerce(settings.get("gradient_accumulation_steps"), int)
    if len(feed.problems) > earlier:
        return
    if steps is None:
        _batch_of_one(feed, settings, ranks)
        return
    if type(steps) is not int or steps < 1:
        feed.fail(
            "deepspeed.gradient_accumulation_steps",
            Message("deepspeed.accumulation_steps", steps=repr(steps)),
        )
        return
    batch, said = feed.config.batch, "gradient_accumulation_steps"
    product = batch.micro_batch_size * steps * ranks
    if settings.keys() >= OWNED.keys() - {"gradient_clipping"} and batch.global_batch_size != product:
        sizes = {"total": batch.global_batch_size, "micro": batch.micro_batch_size, "product": product}
        feed.fail(
            "deepspeed.train_batch_size",
            Message("deepspeed.batch_mismatch", **sizes, steps=steps, ranks=ranks),
        )
    elif not feed.is_set("batch.global_batch_size") and (
        feed.is_set("batch.micro_batch_size") or batch.global_batch_size % (steps * ranks)
    ):
        feed.give("batch.global_batch_size", product, said)
    elif batch.global_batch_size % (steps * ranks):
        why = Message(
            "deepspeed.batch_not_divisible", size=batch.global_batch_size, key=said, steps=steps, ranks=ranks
        )
        feed.fail("batch.global_batch_size", why)
    else:
        feed.give("batch.micro_batch_size", batch.global_batch_size // (steps * ranks), said)


def _batch_of_one(feed: Translation, settings: Mapping[str, Any], ranks: int) -> None:
    """One number alone: a micro-batch is computed once a step; a global batch is cut so that it divides."""
    batch = feed.config.batch
    if "train_micro_batch_size_per_gpu" in settings and not feed.is_set("batch.global_batch_size"):
        feed.give("batch.global_batch_size", batch.micro_batch_size * ranks, "train_micro_batch_size_per_gpu")
    elif "train_batch_size" in settings and not feed.is_set("batch.micro_batch_size"):
        each, rest_ = divmod(batch.global_batch_size, ranks)
        fits = [size for size in range(1, batch.micro_batch_size + 1) if each % size == 0]
        if each and not rest_:
            feed.give("batch.micro_batch_size", fits[-1], "train_batch_size")
