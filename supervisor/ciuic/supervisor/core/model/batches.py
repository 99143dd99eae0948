"""Whether a failure's batch can be skipped, and whether that may help."""

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.formats.journal.own_error import is_own_error
from ciuic.formats.protocol.batch import Batch
from ciuic.states import Cause, Phase

KEY = "batch"  # in a failure's limits
# A worker reads several batches ahead, and its death is noticed at any time.
_UNRELATED = frozenset({"loader-bus-error", "loader-worker-aborted", "loader-worker-died", "shm-full"})


def batch_of(failure: Judged) -> Batch | None:
    return Batch.of(failure.limits.get(KEY))


def last_failure(history: History) -> Judged | None:
    """Of the newest generation."""
    generation = history.generation(*history.at)
    return generation.failure if generation else None


def was_skipped(history: History, failure: Judged) -> bool:
    """Whether the answer to this failure was a skip."""
    return any(item["after"] == [failure.attempt, failure.generation] for item in history.skips)


def obstacle(history: History, failure: Judged | None) -> str:
    """Why its step cannot be skipped, as a table of `skip.toml`; "" if it can."""
    if failure is None:
        return "no_failure"
    if failure.limits.get("phase") in {Phase.SAVE.word, Phase.EVALUATE.word}:
        return "outside_step"
    if (batch := batch_of(failure)) is None:
        return "no_batch"
    if not batch.can_skip:
        return "unsupported"
    same = (batch.training, batch.step, batch.checksum, batch.window)
    earlier = filter(None, map(Batch.of, history.skips))
    return "tried" if any((it.training, it.step, it.checksum, it.window) == same for it in earlier) else ""


def may_help(history: History, failure: Judged) -> bool:
    """Not where any other batch would probably fail too, or where the machine may be the cause."""
    batch = batch_of(failure)
    if batch is None or obstacle(history, failure) or failure.entry in _UNRELATED:
        return False
    if failure.cause in {Cause.GPU_OOM, Cause.HOST_OOM}:
        return batch.larger and bool(batch.usual)
    return is_own_error(failure) and failure.cause not in {Cause.CONFIG, Cause.IMPORT} and batch.step > 1
