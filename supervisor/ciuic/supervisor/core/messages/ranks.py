"""Sets of ranks as messages."""

from collections.abc import Sequence

from ciuic.formats.journal.events import EvidenceKept
from ciuic.messages import Message, join
from ciuic.messages.compose import ranges
from ciuic.states import Phase
from ciuic.supervisor.core.messages.labels import label

_RANGES = 6


def some_ranks(ranks: Sequence[int]) -> str:
    """`rank 3`, `ranks 0-2, 5`."""
    runs = ranges(ranks)
    code = "phrase.many_ranks" if len(runs) > _RANGES else "phrase.ranks"
    return Message(code, ranks=", ".join(runs[:_RANGES]), count=len(ranks))


def suspicion(kept: EvidenceKept) -> str:
    """`rank 1, phase collective`; empty if the evidence names neither."""
    known = kept.phase not in {"", Phase.UNKNOWN.word}
    phase = Message("phrase.phase", phase=label("phase", kept.phase)) if known else ""
    return join([some_ranks(kept.suspects) if kept.suspects else "", phase], "comma")
