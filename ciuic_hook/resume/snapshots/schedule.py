"""How urgently a snapshot is due between two steps. Pure.

Snapshots normally follow a pace that bounds their cost. Some steps are worth more: a failure is likely in a save or an
evaluation, and near the step of an earlier failure. All ranks know the same facts, so they get the same answer.
"""

from __future__ import annotations

from enum import Flag, IntEnum, auto


class Boundary(Flag):
    """What surrounds a point between two steps."""

    PLAIN = 0
    SAVED = auto()  # a checkpoint was just written; the program may be unable to load it
    WANTED = auto()  # the training ends, or its next step leads to a save, an evaluation or the end
    PENDING = auto()  # a save or an evaluation of this step follows, which a resume from here must make first


class Urgency(IntEnum):
    """From REPEAT on, the snapshot is complete on all ranks before any of them goes on."""

    PACED = 0  # the ranks vote when the pace says so
    VOTE = 1  # they vote now, and the pace decides
    REPEAT = 2  # it only spares a restart a save, which is not worth a second long wait
    DEMAND = 3  # unless it would cost too much
    ALWAYS = 4


def urgency(
    boundary: Boundary, earlier: Boundary | None, *, near_failure: bool, large: bool, complete: bool
) -> Urgency:
    """`earlier`: that of a snapshot of the same step. `large`: training waits for a copy. `complete`: no step is left."""
    replaces = Boundary.SAVED in boundary and earlier is not None and Boundary.PENDING in earlier
    if near_failure or (Boundary.WANTED in boundary and complete):
        return Urgency.ALWAYS
    if boundary & (Boundary.WANTED | Boundary.PENDING):
        return Urgency.ALWAYS if replaces else Urgency.DEMAND
    if replaces:
        return Urgency.REPEAT if large else Urgency.ALWAYS
    return Urgency.VOTE if boundary or earlier is not None else Urgency.PACED
