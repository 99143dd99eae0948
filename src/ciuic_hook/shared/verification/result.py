"""What the check of one resume has found, and whether training may continue. Pure.

Without ciuic, a crash only stops a run. So a stop is never worse than that, and a different model always is: a known
difference stops the run unless another candidate lacks it, or the user has accepted it by name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import Enum

# Parts of a state that messages translate. Any other name is the program's own, such as `Average.mean`.
WEIGHTS, OPTIMIZER, SCHEDULE, RATE = "weights", "optimizer", "schedule", "learning rate"
DATA, POSITION, BATCH, LOSS = "data", "data position", "batch", "loss"
TOTAL, GRADIENTS = "total of steps", "accumulated gradients"
PROGRESS = "progress"  # of an earlier training, which begins again or in whose folder a new one begins
EVERYTHING = "everything"  # nothing was recorded with the save
_NAMED = 8


@dataclass(frozen=True)
class Check:
    """One rank's findings. Those of the same generation and training add up."""

    step: int  # at which the training resumed
    restored: tuple[str, ...] = ()  # by ciuic, after the program's load
    changed: tuple[str, ...] = ()  # by the user, between two starts
    lost: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    repeated_step: int = 0  # the first that differs from its first pass
    differs: tuple[str, ...] = ()  # in that step: of BATCH, RATE and LOSS
    stops: bool = False  # training has not continued

    @property
    def verified(self) -> bool:
        return not (self.lost or self.unchecked or self.differs)


class Outcome(Enum):
    VERIFIED = "verified"  # everything within reach was compared, and is equal
    UNCHECKED = "unchecked"  # no difference was found, but something could not be compared
    STOP = "stop"
    # The two ways to avoid a stop:
    OTHER_CANDIDATE = "other candidate"  # start again, from the program's own checkpoint
    ACCEPTED = "accepted"


@dataclass(frozen=True)
class Decision:
    outcome: Outcome
    names: tuple[str, ...] = ()  # that have led to it


def decide(check: Check, accepted: Collection[str] = (), elsewhere: Collection[str] = ()) -> Decision:
    """`accepted`: `checkpoint.accept_loss`. `elsewhere`: what another candidate may have."""
    found = losses(check.lost, check.differs)
    if refused := _without(found, accepted):
        return Decision(Outcome.OTHER_CANDIDATE if {*refused} <= {*elsewhere} else Outcome.STOP, refused)
    if doubtful := tuple(name for name in _without(check.unchecked, accepted) if name in elsewhere):
        return Decision(Outcome.OTHER_CANDIDATE, doubtful)
    if found:
        return Decision(Outcome.ACCEPTED, found)
    return Decision(Outcome.UNCHECKED if check.unchecked else Outcome.VERIFIED, check.unchecked)


def losses(lost: Iterable[str], differs: Iterable[str]) -> tuple[str, ...]:
    """What a user has to accept. Another loss follows from another batch or learning rate."""
    differs = tuple(differs)
    return (*lost, *([name for name in differs if name != LOSS] or differs))


def reported(check: Check, decision: Decision) -> Check:
    """With few enough names for a message. Those of a stop are all that has to be accepted."""
    stops = decision.outcome is Outcome.STOP
    lost = [name for name in check.lost if name in decision.names or not stops]
    more = _NAMED + 1  # a message shows that there are others
    lists = (check.restored[:more], check.changed[:more], _short(lost), _short(check.unchecked))
    return replace(Check(check.step, *lists, check.repeated_step, check.differs), stops=stops)


def refusal(check: Check) -> str:
    """For the log of a rank that stops."""
    names = ", ".join(losses(check.lost, check.differs))
    return f"stopping before anything is overwritten: this would be another training ({names})"


def _without(names: Iterable[str], patterns: Collection[str]) -> tuple[str, ...]:
    """A pattern is a name, or the beginning of names and `*`."""
    beginnings = tuple(item[:-1] for item in patterns if item.endswith("*"))
    return tuple(name for name in names if name not in patterns and not name.startswith(beginnings))


def _short(names: Collection[str]) -> tuple[str, ...]:
    """Patterns that cover them all."""
    objects = dict.fromkeys(f"{name.partition('.')[0]}.*" if "." in name else name for name in names)
    return (*names,) if len(names) <= _NAMED else (*objects,) if len(objects) <= _NAMED else ("*",)
