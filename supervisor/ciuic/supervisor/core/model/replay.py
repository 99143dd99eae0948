"""The supervisor's answers to wrong results of the built-in trainer, as recorded in a failure's limits."""

from enum import StrEnum

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.integrity import WRONG, Kind

KEY = "replay"


class Answer(StrEnum):
    AGAIN = "again"  # repeat the step after a restart
    EARLIER = "earlier"  # the same, from the checkpoint before, as the last one may be damaged
    SPARE = "spare"  # the same, with a spare in place of the node on which it first failed
    STOP = "stop"  # it is not the data, and no node can be named
    DATA = "data"  # skip the samples
    NODE = "node"  # continue without the node
    MISMATCH = "mismatch"  # the same, from the last step that passed a cross-check


def answer_of(failure: Judged) -> str:
    """Empty for a failure of another kind."""
    return str(failure.limits.get(KEY, ""))


def blames_node(failure: Judged) -> bool:
    return answer_of(failure) in {Answer.NODE, Answer.MISMATCH}


def is_confirmed(failure: Judged) -> bool:
    """Whether a replay from disk has just confirmed the state before this failure, so that its snapshots are good."""
    limits = failure.limits
    return (
        answer_of(failure) == Answer.DATA and limits["recurred"] and limits["evidence"] == Kind.FOLLOWS_DATA
    )


def open_replay(history: History) -> Judged | None:
    """The failure whose step is being repeated."""
    failure = history.replayed
    return failure if failure and answer_of(failure) in {Answer.AGAIN, Answer.EARLIER, Answer.SPARE} else None


def faulty_nodes(history: History, attempt: int) -> set[str]:
    """The nodes that were found in this attempt to compute wrong results, and were replaced for it."""
    found = [
        body.nodes for _, body in history.findings if (body.attempt, body.result) == (attempt, Kind.NODE)
    ]
    known = history.attempt(attempt)
    failures = (item.failure for item in known.generations) if known else ()
    found += [failure.nodes for failure in failures if failure and blames_node(failure)]
    return {node for nodes in found for node in nodes}


def unrepaired(history: History) -> str:
    """The newest finding of wrong results that stayed in the weights; empty without one."""
    return next((body.reason for _, body in reversed(history.findings) if body.result in WRONG), "")
