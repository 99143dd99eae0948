"""Whether work beside the training has a core of its own."""

from __future__ import annotations

import os
import sys

from ciuic_hook._proc import read_file
from ciuic_hook._runtime.snapshots.arena import Device


def has_free_core(device: Device) -> bool:
    """A training on a GPU occupies about one core during its passes."""
    given = os.environ.get("LOCAL_WORLD_SIZE", "")
    threads = 1 if device.type == "cuda" else int(sys.modules["torch"].get_num_threads())
    return len(os.sched_getaffinity(0)) > threads * (int(given) if given.isdecimal() else 1)


def delay_s() -> float | None:
    """For how long this thread has waited for a core so far; None if the kernel does not tell."""
    ran, waited = map(int, read_file("thread-self", "schedstat").split()[:2] or (0, 0))
    return waited / 1e9 if ran else None
