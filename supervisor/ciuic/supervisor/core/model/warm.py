"""When a custom script's ranks may restart warm, as far as the journal tells."""

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.states import Cause
from ciuic.supervisor.core.model.capabilities import presumed
from ciuic.supervisor.core.model.precautions import PARKING, goes_without


def applies(config: RunConfig) -> bool:
    """The built-in trainer has its fork server instead."""
    return not presumed(config) and config.job.warm and config.monitor.hook


def is_warm(history: History, config: RunConfig, at: tuple[int, int]) -> bool:
    """For control.json: whether this generation has started warm, or still may."""
    generation = history.generation(*at)
    if generation is None or generation.went_at is not None:
        return generation is not None and generation.warm
    return applies(config) and at[1] > 1 and not (generation.cold or why_cold(history, at))


def why_cold(history: History, at: tuple[int, int]) -> str:
    """Empty if nothing that has happened speaks against a warm start of this generation."""
    attempt, generation = history.attempt(at[0]), history.generation(*at)
    before = history.generation(at[0], at[1] - 1)
    if attempt is None or generation is None or before is None or before.failure is None:
        return Message("warm.no_copy")
    if generation.members != before.members:
        return Message("warm.other_nodes")
    warm = [item for item in attempt.generations if item.warm and item.number < at[1]]
    failed = [item.failure if item.failed_warm_start else None for item in warm[-2:]]
    if len(failed) > 1 and all(item and item.cause != Cause.SIGNAL for item in failed):
        return Message("warm.keeps_failing")
    if not failed or (last := failed[-1]) is None:
        return Message("warm.no_parking") if goes_without(PARKING, history, at) else ""
    if before is warm[-1]:
        return Message("warm.failed")
    return Message("warm.recurs") if _is_same(last, before.failure) else ""


def failed_warm_start(history: History, failure: Judged) -> bool:
    generation = history.generation(failure.attempt, failure.generation)
    return generation is not None and generation.failed_warm_start


def _is_same(one: Judged, other: Judged) -> bool:
    """A signal comes from outside the program, so two of them at one step say nothing about the warm start."""
    return one.cause != Cause.SIGNAL and (one.cause, one.step) == (other.cause, other.step)
