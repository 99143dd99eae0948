"""What the trainer reports about wrong results, in a line of metrics or at the end of its error message."""

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Self

from ciuic.messages import Message

ROW_KEY = "integrity"
CHECK_SHARE = 0.0025  # of the training time, for cross-checks at the automatic interval
MAX_RANKS = 64  # an error message has a limited size


class Kind(StrEnum):
    # NaN that has ended the generation.
    FOLLOWS_DATA = "follows-data"
    FOLLOWS_RANK = "follows-rank"
    IN_WEIGHTS = "in-weights"
    ANY_DATA = "any-data"  # the samples of another step fail too
    UNTRACED = "untraced"
    # NaN that a replay has not reproduced.
    TRANSIENT = "transient"
    NODE = "node"  # the replay ran without the node
    # Results of a cross-check.
    MISMATCH = "mismatch"
    MISMATCH_ONCE = "mismatch-once"
    NO_MAJORITY = "no-majority"
    FORWARD_ONLY = "forward-only"
    IRREPRODUCIBLE = "irreproducible"
    NO_PEERS = "no-peers"


_REPORT = re.compile(
    rf"\[({'|'.join(Kind)}) step=(\d{{1,18}}) ranks=((?:\d{{1,9}},)*\d{{0,9}})(?: verified=(\d{{1,18}}))?\]"
)


# Evidence against dropping a step, whatever `numerics.on_nan` says.
NOT_THE_DATA = frozenset({Kind.FOLLOWS_RANK, Kind.IN_WEIGHTS, Kind.ANY_DATA})
WRONG = frozenset({Kind.MISMATCH, Kind.NO_MAJORITY})  # some rank is proven to compute wrongly


@dataclass(frozen=True)
class Report:
    """One finding. `ranks`: where it first appeared, if known. `verified`: the last step that passed a cross-check."""

    kind: Kind
    step: int
    ranks: tuple[int, ...] = ()
    verified: int = 0

    def __str__(self) -> str:
        ranks = ",".join(map(str, self.ranks[:MAX_RANKS]))
        verified = f" verified={self.verified}" if self.verified else ""
        return f"[{self.kind} step={self.step} ranks={ranks}{verified}]"

    def describe(self, nodes: str = "") -> str:
        ranks = ", ".join(map(str, self.ranks[:8])) + (", …" if len(self.ranks) > 8 else "")
        place = Message("integrity.ranks_on" if nodes else "failure.rank", ranks=ranks, nodes=nodes)
        place = place if ranks else Message("integrity.unknown_rank")
        return Message(f"integrity.found_{self.kind}", step=self.step, place=place, verified=self.verified)

    @classmethod
    def find_all(cls, text: str) -> tuple[Self, ...]:
        return tuple(
            cls(Kind(kind), int(step), tuple(map(int, ranks.replace(",", " ").split())), int(verified or 0))
            for kind, step, ranks, verified in _REPORT.findall(text)
        )
