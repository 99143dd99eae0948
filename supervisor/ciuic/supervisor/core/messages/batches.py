"""A failure's batch, and the ways to go on from it, as messages."""

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.formats.journal.own_error import is_own_error
from ciuic.formats.protocol.batch import Batch
from ciuic.messages import Message, join
from ciuic.messages.compose import aside, public
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.batches import batch_of, may_help, obstacle


def batch_line(failure: Judged) -> str:
    """Empty if it has no batch."""
    if (batch := batch_of(failure)) is None:
        return ""
    code = "skip.reading" if batch.reading else "skip.training"
    return aside(Message(code, rank=batch.rank, step=batch.step), _details(batch))


def skipped(batch: Batch, by: str) -> str:
    """`by`: the user who asked, or "" for the setting."""
    code = "skip.skipped_samples" if batch.window else "skip.skipped"
    who = Message("request.by", by=by) if by else "supervisor.max_skipped_batches"
    return Message(code, step=batch.step, who=who, details=_details(batch, rank=not batch.window))


def way_on(history: History, failure: Judged, ciuic: str, run: str) -> str:
    """What to do about a failure in a batch, a save or an evaluation; "" for others."""
    if may_help(history, failure):
        return Message("skip.offer", ciuic=ciuic, run=run)
    why = obstacle(history, failure)
    own = is_own_error(failure) or failure.limits.get("mismatch")
    if why == "outside_step" and own and history.saved_step:
        phase = label("phase", failure.limits["phase"])
        return Message("skip.fix_script", phase=phase, ciuic=ciuic, run=run, step=history.saved_step)
    return Message("skip.fix_step", why=refusal(why), ciuic=ciuic, run=run) if why == "tried" else ""


def refusal(why: str) -> str:
    return Message(f"skip.because_{why}")


def _details(batch: Batch, *, rank: bool = False) -> str:
    listed = ", ".join([*map(str, batch.indices), *(["…"] if batch.count > len(batch.indices) else [])])
    usual = "skip.shapes_usual" if batch.usual == batch.shapes else "skip.shapes_unusual"
    parts = [
        Message("failure.rank", ranks=str(batch.rank)) if rank else "",
        Message("skip.positions", start=batch.window[0], end=batch.window[1]) if batch.window else "",
        listed and Message("skip.samples", indices=listed),
        Message(usual, shapes=batch.shapes, usual=batch.usual)
        if batch.usual and batch.shapes
        else public(batch.shapes),
    ]
    return join(parts)
