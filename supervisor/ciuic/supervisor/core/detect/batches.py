"""Adds the batch to a failure that may come from it."""

import json
from collections.abc import Iterator
from dataclasses import replace

from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.batch import Batch
from ciuic.states import Cause, Phase, VerdictKind
from ciuic.supervisor.core.detect.stall import stall_evidence
from ciuic.supervisor.core.messages.batches import skipped
from ciuic.supervisor.core.model.batches import KEY, batch_of
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.snapshots import newest_first
from ciuic.supervisor.core.model.verdict import Verdict

_IN_A_PASS = frozenset({"", *(it.word for it in (Phase.UNKNOWN, Phase.DATA, Phase.FORWARD, Phase.BACKWARD))})
_NOT_THE_BATCH = frozenset({Cause.NAN, Cause.LOSS_SCALE, Cause.DISK_FULL, Cause.CHECKPOINT})


def with_batch(inputs: JudgeInput, verdict: Verdict) -> Verdict:
    if verdict.cause in _NOT_THE_BATCH or verdict.limits.get("phase", "") not in _IN_A_PASS:
        return verdict
    text = ""
    if verdict.kind is VerdictKind.CRASHED and verdict.signature:
        exits = (it for it in inputs.observation.exits if it.batch and (it.rank,) == verdict.suspects[:1])
        text = next((item.batch for item in exits if not item.ordered), "")
    elif verdict.kind is VerdictKind.HUNG and (evidence := stall_evidence(inputs.history)):
        text = evidence.batch
    batch = Batch.of(json.loads(text)) if text else None
    if batch is None or not 0 < batch.step - verdict.step <= 1 + batch.reading:
        return verdict
    # A retry begins shortly before the step, so only the first failure knows the usual batch.
    for _, generation in newest_first(inputs.history):
        earlier = batch_of(generation.failure) if generation.failure else None
        if earlier and generation.failure and _is_same(earlier, batch):
            batch = earlier if generation.failure.step == verdict.step else batch
            break
    return replace(verdict, limits={**verdict.limits, KEY: vars(batch)})


def _is_same(one: Batch, other: Batch) -> bool:
    names = ("training", "rank", "reading", "indices", "shapes", "window")
    return all(getattr(one, name) == getattr(other, name) for name in names)


def skip_warnings(inputs: JudgeInput) -> Iterator[Warned]:
    for number, item in enumerate(inputs.history.skips, 1):
        if (topic := f"skip:{number}") not in inputs.history.warnings and (batch := Batch.of(item)):
            yield Warned(topic=topic, reason=skipped(batch, item["by"]), lasting=True)
