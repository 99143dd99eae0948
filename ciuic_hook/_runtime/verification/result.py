"""What the check of one resume has found. Pure."""

from __future__ import annotations

from dataclasses import dataclass

# Parts of a state that messages translate. Any other name is the program's own, such as `Average.mean`.
WEIGHTS, OPTIMIZER, SCHEDULE, RATE = "weights", "optimizer", "schedule", "learning rate"
DATA, POSITION, BATCH, LOSS = "data", "data position", "batch", "loss"
PROGRESS = "progress"  # of an unfinished training, in whose folder a new one begins
EVERYTHING = "everything"  # nothing was recorded with the save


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

    @property
    def verified(self) -> bool:
        return not (self.lost or self.unchecked or self.differs)
