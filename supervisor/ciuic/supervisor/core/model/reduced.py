"""Generations that run on fewer nodes than their job has (`job.min_nodes`)."""

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.states import Cause, VerdictKind

_OUT_OF_MEMORY = frozenset({Cause.GPU_OOM, Cause.HOST_OOM})
_OF_THE_PROGRAM = frozenset({VerdictKind.CRASHED, VerdictKind.REFUSED, VerdictKind.HUNG})


def shape_failed(history: History, failure: Judged) -> bool:
    """Whether the smaller size may be to blame: the generation ran out of memory, or never completed a step."""
    generation = history.generation(failure.attempt, failure.generation)
    if generation is None or not generation.reduced or failure.verdict not in _OF_THE_PROGRAM:
        return False
    if failure.cause in _OUT_OF_MEMORY:
        return True
    if failure.cause == Cause.NAN or (failure.cause == Cause.LAUNCH and failure.nodes):
        return False  # the data, or one more node that is gone
    stepped = generation.resume_step is not None and failure.step > generation.resume_step
    return generation.recovered is None and not stepped
