"""Whether work beside the training has a core of its own."""

from __future__ import annotations

import os
import sys

from ciuic_hook.shared.snapshots.arena import Device


def has_free_core(device: Device) -> bool:
    """A training on a GPU occupies about one core during its passes."""
    given = os.environ.get("LOCAL_WORLD_SIZE", "")
    threads = 1 if device.type == "cuda" else int(sys.modules["torch"].get_num_threads())
    return len(os.sched_getaffinity(0)) > threads * (int(given) if given.isdecimal() else 1)
