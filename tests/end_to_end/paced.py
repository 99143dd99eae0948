"""Patches the trainer to read its data slowly: a run that a test only watches leaves the CPU to other tests."""

import time

import ciuic.trainer.preload  # noqa: F401
from ciuic.trainer.data.batches import Batches

plain_window = Batches.window


def window(self, *arguments):
    time.sleep(0.15)
    return plain_window(self, *arguments)


Batches.window = window
