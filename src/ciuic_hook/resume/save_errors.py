"""Errors that the program's own save will meet, found without writing a checkpoint."""

from __future__ import annotations

import io
import pickle
import re
import sys
from collections.abc import Callable

TRIAL = "trying the program's save"
# A trial has less room than the save: it writes to shared memory, between two steps.
_OF_THE_TRIAL = re.compile(r"os error|out of memory|allocate|enforce fail|PytorchStream")


def error_of(trial: Callable[[], object]) -> str:
    """Empty if it succeeds, or if only this trial may have failed."""
    try:
        trial()
    except Exception as error:
        if not (isinstance(error, (OSError, MemoryError)) or _OF_THE_TRIAL.search(str(error))):
            return f"{type(error).__name__}: {error}"[:4000]  # the supervisor masks it, then shortens it
    return ""


class _Pickler(pickle.Pickler):
    def persistent_id(self, value: object) -> int | None:
        torch = sys.modules["torch"]
        return 0 if torch.is_tensor(value) or torch.is_storage(value) else None


def pickle_error(state: object) -> str:
    """That of `torch.save`. No tensor is copied."""
    return error_of(lambda: _Pickler(io.BytesIO(), protocol=2).dump(state))


def next_multiple(step: int, every: int) -> int:
    return every and int(step // every + 1) * int(every)
