"""How urgently a snapshot is due between two steps. Pure.

Snapshots normally follow a pace that bounds their cost. Some steps are worth more: a failure is likely in the first
save, in the first evaluation, at the end, and near the step of an earlier failure. All ranks know the same facts, so
they get the same answer.
"""

from __future__ import annotations

from enum import Flag, IntEnum, auto

from ciuic_hook.shared.training.retry import Retry


class Boundary(Flag):
    """What surrounds a point between two steps."""

    PLAIN = 0
    SAVED = auto()  # a checkpoint was just written
    SAVE = auto()  # these three follow before the next such point
    EVALUATION = auto()
    END = auto()
    PENDING = auto()  # they belong to this step, so a resume from here must make them first


def following(*, save: object, evaluation: object = False, end: object) -> Boundary:
    flags = {Boundary.SAVE: save, Boundary.EVALUATION: evaluation, Boundary.END: end}
    return Boundary(sum(flag.value for flag, wanted in flags.items() if wanted))


class Risks:
    """Where this start is still likely to fail. A save stays among them until one is complete and lacks no state."""

    def __init__(self, retry: Retry) -> None:
        self._retry, self._open = retry, Boundary.SAVE | Boundary.EVALUATION | Boundary.END

    def follow(self, step: int, boundary: Boundary) -> bool:
        """Whether one follows this point, which the training then passes."""
        found = bool(boundary & self._open) or self._retry.approaches(step)
        self._open &= ~(boundary & Boundary.EVALUATION)
        return found

    def saved(self, *, lacking: bool = False) -> None:
        self._open = self._open | Boundary.SAVE if lacking else self._open & ~Boundary.SAVE


class Urgency(IntEnum):
    """From REPEAT on, the snapshot is complete on all ranks before any of them goes on."""

    PACED = 0  # the ranks vote when the pace says so
    VOTE = 1  # they vote now, and the pace decides
    REPEAT = 2  # it only spares a restart a save, which is not worth a second long wait
    DEMAND = 3


def urgency(boundary: Boundary, earlier: Boundary | None, *, risky: bool, large: bool) -> Urgency:
    """`earlier`: that of a snapshot of the same step. `risky`: see `Risks`. `large`: a copy takes long."""
    if risky:
        return Urgency.DEMAND
    if Boundary.SAVED in boundary and earlier is not None and Boundary.PENDING in earlier:
        return Urgency.REPEAT if large else Urgency.DEMAND
    return Urgency.VOTE if earlier is not None or Boundary.SAVED in boundary else Urgency.PACED
