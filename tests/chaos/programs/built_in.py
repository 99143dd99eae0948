"""Installed as `sitecustomize.py`: makes the built-in trainer log its weights."""

import gc
from functools import cache

import steps

from ciuic_progress import ProgressRecord

plain_mark = ProgressRecord.mark


@cache
def engine():
    """Raises if a step or a save is reported before the engine exists."""
    return next(item for item in gc.get_objects() if type(item).__name__ == "DeepSpeedEngine")


@cache
def record_once(step):
    steps.record(step, engine())


def mark(self, **progress):
    plain_mark(self, **progress)
    if progress["phase"].word in {"data", "evaluate", "save"}:
        record_once(progress["step"])


ProgressRecord.mark = mark
