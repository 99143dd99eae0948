"""Converts `run.epochs` into `run.steps` and `run.tokens`, which the trainer, the schedule and the supervisor read."""

import json
import math
import os
from contextlib import closing
from fractions import Fraction
from typing import Any

from ciuic.config.conversations import holds_out, packing_of, packing_problem, record_lengths
from ciuic.config.run_config import RunConfig
from ciuic.config.sections.data import INDEX, holds_conversations, in_storage
from ciuic.messages import Message
from ciuic.system.errors import located, plainly

_LENGTHS = ("steps", "tokens", "epochs")


def replace_length(run: dict[str, Any], key: str) -> None:
    """After `--set run.KEY=…` on this [run] table: epochs replace steps and tokens, and the other way round."""
    if key not in _LENGTHS:
        return
    if run[key] and run.get("epochs"):
        run.update({other: 0 for other in _LENGTHS if other != key})
    elif key == "epochs" and run.get("epoch_samples") and run.get("steps"):
        run["tokens"] = 0  # both were derived; the steps remain as the target


def with_epochs(config: RunConfig, *, trained: RunConfig | None = None) -> tuple[RunConfig, list[str]]:
    """The configuration with the target that its epochs amount to, and problems as `section.key: sentence`.

    `trained` is the previous configuration of a run that has a checkpoint. If the steps of a run differ in size,
    their number is unknown and the target is in tokens only.
    """
    run, batch = config.run, config.batch
    if not run.epochs or run.contradictions() or config.data.contradictions() or config.data.missing():
        return config, []  # the sections report their own problems
    try:
        samples = (trained.run.epoch_samples if trained else 0) or sum(
            _samples(config, corpus.path) for corpus in config.data.sources
        )
    except OverflowError as error:
        return config, [located("data.path", error)]
    except (OSError, ValueError, KeyError, TypeError) as error:
        return config, [located("run.epochs", Message("config.epochs_size_unknown", why=plainly(error)))]
    if not samples:
        return config, [located("run.epochs", Message("config.epochs_no_samples"))]
    wanted = math.ceil(Fraction(str(run.epochs)) * samples)
    resized = trained is not None and (
        not trained.run.steps or trained.batch.global_batch_size != batch.global_batch_size
    )
    steps = 0 if resized or batch.adaptive == "grow" else -(-wanted // batch.global_batch_size)
    tokens = steps * batch.tokens_per_step or wanted * batch.sequence_length
    resolved = run.model_copy(update={"steps": steps, "tokens": tokens, "epoch_samples": samples})
    return config.model_copy(update={"run": resolved}), []


def with_evaluation(config: RunConfig) -> RunConfig:
    """Data that is held out is evaluated at the end, unless the recipe says when."""
    data, batch = config.data, config.batch
    if "evaluate_interval_steps" in data.model_fields_set or not holds_out(data, batch.sequence_length):
        return config
    steps = config.run.steps or -(-config.run.tokens // batch.tokens_per_step)
    return config.model_copy(update={"data": data.model_copy(update={"evaluate_interval_steps": steps})})


def _samples(config: RunConfig, path: str) -> int:
    """The training samples of one corpus."""
    from ciuic.replicas.data_sources import open_source  # noqa: PLC0415 - it imports this package

    length = config.batch.sequence_length
    with closing(open_source(path, config.data.store, os.environ)) as source:
        if problem := source.problem():
            raise OSError(problem)
        index = json.loads(source.whole(INDEX))
        split = index["splits"]["train"]
        if holds_conversations(index):
            packing = packing_of(record_lengths(split, source.whole), config.data, length)
            if in_storage(path) and (problem := packing_problem("train", packing, config.data, length)):
                raise OverflowError(problem)  # local data has a check of its own
            return packing.sequences
    return max(0, sum(int(shard["tokens"]) for shard in split["shards"]) - 1) // length
