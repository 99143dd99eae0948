"""Patches the trainer so that rank 1 raises an error at the sample BUG_AT, in the first BUG_GENERATIONS generations."""

import os

import ciuic.trainer.preload  # noqa: F401
from ciuic.trainer import step
from ciuic.trainer.data.batches import Batches

AT, GENERATIONS = int(os.environ["BUG_AT"]), int(os.environ["BUG_GENERATIONS"])
plain_loss, plain_window = step.summed_loss, Batches.window
bad = False


def window(self, *arguments):
    global bad  # noqa: PLW0603
    found = plain_window(self, *arguments)
    bad = AT in found.taken.positions and os.environ["RANK"] == "1"
    return found


def summed_loss(engine, batch):
    if bad and int(os.environ["CIUIC_GENERATION"]) <= GENERATIONS:
        raise RuntimeError("a bug")
    return plain_loss(engine, batch)


Batches.window, step.summed_loss = window, summed_loss
