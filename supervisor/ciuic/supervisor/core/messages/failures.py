"""The title of a recorded failure."""

from ciuic.formats.journal.events import Judged
from ciuic.messages import Message, join
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.messages.labels import cause_label
from ciuic.supervisor.core.model.context import some


def title(failure: Judged) -> str:
    """Who failed and why, in a few words."""
    unsaved = failure.limits.get("unsaved")
    if failure.verdict != VerdictKind.SAVED or (unsaved and failure.cause == Cause.EARLY_EXIT):
        return join([_who(failure), cause_label(failure.cause, failure.entry)], "colon")
    if failure.cause == Cause.EARLY_EXIT:
        return Message("completion.saved_title")
    if failure.cause == Cause.PREEMPTED:
        return Message("interruptions.unsaved_title" if unsaved else "interruptions.saved_title")
    return Message("failure.unsaved") if unsaved else Message("failure.saved")


def _who(failure: Judged) -> str:
    if failure.limits.get("everywhere"):
        return Message("failure.all_ranks")
    if failure.suspects and failure.verdict != VerdictKind.NODE_LOST:
        return Message("failure.rank", ranks=some(tuple(map(str, failure.suspects)), 3))
    if failure.nodes:
        return Message("failure.node", nodes=some(failure.nodes, 3))
    return Message("failure.attempt", attempt=failure.attempt)
