"""The names of a program's files in its snapshots. Pure.

They are the same at every step, so that the server reuses its buffers, and differ between trainings.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

PRIVATE = "ciuic-rank-"  # begins a rank's record, which is no part of the program's checkpoint
READS = "reads"  # in a rank's record: the DCP files that it loads
RECORD = "record"  # in the source of a save: the name of its folder of such records
WEIGHTS_ONLY = "weights_only"  # in that source if the save lacks the optimizer
LARGE = 32 << 20  # bytes; a smaller snapshot is copied at once, and fills no node's memory
AGAIN = "+"  # added to the name of a snapshot for each earlier one of the same step
_TAG = re.compile(r"^global_step\d+(?=/)")  # DeepSpeed's folder
_ANY_TAG = "global_step/"


def record_name(attempt: int, generation: int, serial: int) -> str:
    return f"a{attempt:04d}-g{generation:04d}-{serial:020d}"


def stored_name(training: str, path: str) -> str:
    """`path` is relative to the checkpoint, and "" for a checkpoint that is one file."""
    return f"{training}+{quote(_TAG.sub('global_step', path), safe='')}".replace("~", "%7E")


def tag_of(paths: Mapping[str, object]) -> str:
    return next((found[0] for path in paths if (found := _TAG.match(path))), "")


def original_path(name: str, facts: Mapping[str, Any]) -> str:
    """The inverse of `stored_name`, given the `facts` of the snapshot's manifest.

    Raises:
        ValueError: the path would leave the checkpoint.
    """
    path = unquote(name.partition("+")[2])
    if facts["tag"] and path.startswith(_ANY_TAG):
        path = f"{facts['tag']}/{path.removeprefix(_ANY_TAG)}"
    if path.startswith("/") or ".." in path.split("/"):
        raise ValueError(f"{path} is outside the checkpoint")
    return path
