"""Verdicts on an observation, on a failure and on a node."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ciuic.messages import Message
from ciuic.states import Cause, VerdictKind

FAILURES = frozenset(
    {
        VerdictKind.HUNG,
        VerdictKind.CRASHED,
        VerdictKind.NODE_LOST,
        VerdictKind.REFUSED,
        VerdictKind.ENDED,
        VerdictKind.SAVED,
        VerdictKind.TOO_SLOW,
        VerdictKind.DIVERGED,
    }
)
NOTICES = frozenset({VerdictKind.SLOW, VerdictKind.DIVERGING, VerdictKind.SILENT, VerdictKind.STALLED})
HALTED = frozenset({VerdictKind.STOPPED, VerdictKind.SUSPENDED})  # from outside, and no failure so far


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """`reason` is one English sentence with the numbers that it rests on; `limits` are those numbers.

    `suspects` are ranks and `nodes` node names, the most suspicious first. `signature` identifies the failure
    for "the same again"; `entry` is the catalogue's name for it, "" where no words or code tell. `step` is where it
    happened (-1: before any step). `detected_s`: seconds between what
    happened and this poll, as far as the agents' clocks tell. `lines`: last words of the suspect, for people.
    """

    kind: VerdictKind
    reason: str
    cause: Cause = Cause.NONE
    suspects: tuple[int, ...] = ()
    nodes: tuple[str, ...] = ()
    step: int = -1
    signature: str = ""
    entry: str = ""
    detected_s: float = 0.0
    lines: tuple[str, ...] = ()
    limits: Mapping[str, Any] = field(default_factory=dict)

    @property
    def failed(self) -> bool:
        """Whether the generation is over and an answer is due. What a person ordered (a pause) is no failure."""
        return self.kind in FAILURES and self.cause is not Cause.NONE

    @property
    def told(self) -> bool:
        """Whether training goes on and people should know something about it."""
        return self.kind in NOTICES

    @property
    def trains(self) -> bool:
        """Whether the run does its work."""
        return self.kind is VerdictKind.HEALTHY or (self.told and not self.limits.get("starting"))


@dataclass(frozen=True, kw_only=True)
class Stop:
    """Why the run is stopped instead of restarted. `en` is the message for the journal."""

    en: str

    @classmethod
    def of(cls, rule: str, failure: str = "") -> "Stop":
        """From the rule that applies and the reason of the failure."""
        return cls(en=Message("policy.stopped", what=rule, reason=failure) if failure else rule)


@dataclass(frozen=True, kw_only=True)
class Suspect:
    """`failures`: those that count against the node; `at`: the last of them (journal time); `cause`: its class."""

    node: str
    failures: int
    at: float
    cause: str
