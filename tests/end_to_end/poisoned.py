"""Patches the trainer so that the samples at the positions in POISONED (`START,END`) give a NaN loss on rank 1."""

import os

import paced  # noqa: F401

from trainer import step
from trainer.data.batches import Batches

START, END = map(int, os.environ["POISONED"].split(","))
plain_loss, plain_window = step.summed_loss, Batches.window
bad = False


def window(self, *arguments):
    global bad  # noqa: PLW0603
    found = plain_window(self, *arguments)
    bad = any(START <= at < END for at in found.taken.positions) and os.environ["RANK"] == "1"
    return found


def summed_loss(engine, batch):
    loss = plain_loss(engine, batch)
    return loss * float("nan") if bad else loss


Batches.window, step.summed_loss = window, summed_loss
