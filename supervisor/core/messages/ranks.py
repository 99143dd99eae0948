"""Sets of ranks as messages."""

from collections.abc import Iterable, Sequence

from contract.journaling._events import EvidenceKept
from contract.messages import Message, join
from contract.states import Phase
from supervisor.core.messages._labels import label

_RANGES = 6


def ranges(numbers: Iterable[int]) -> list[str]:
    """`0-3`, `7`, `9-12`."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return [str(low) if low == high else f"{low}-{high}" for low, high in runs]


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
