"""The batch that a rank was reading or training on when it failed. It holds nothing of a sample's content."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Self

from ciuic_hook.shared.measuring.batch_record import SUFFIX


@dataclass(frozen=True, kw_only=True)
class Batch:
    """`step`: the one that trains on it, counted from 1. A loader may read it during the step before."""

    rank: int = 0
    step: int = 0
    training: str = ""  # which of a custom script's
    reading: bool = False  # the loader had not delivered it
    indices: tuple[int, ...] = ()  # the first of its `count` samples, in the data set
    count: int = 0
    checksum: int = 0  # of all indices, while it is read
    shapes: str = ""
    usual: str = ""  # the shapes of the median batch before it
    larger: bool = False  # than that one
    per_step: int = 0  # batches
    window: tuple[int, ...] = ()  # the built-in trainer's half-open range of sampler positions
    can_skip: bool = False

    @classmethod
    def of(cls, value: Any) -> Self | None:
        """From JSON; None if it names no step. A field of the wrong type counts as missing."""
        found: dict[str, Any] = {}
        for item in fields(cls) if isinstance(value, Mapping) else ():
            given = value.get(item.name)
            given = tuple(given) if isinstance(given, list) else given
            if type(given) is type(item.default):
                found[item.name] = given
        return cls(**found) if found.get("step") else None


def read_batch(page: str | Path, rank: int) -> str:
    """The record beside a rank's progress record, as JSON; "" if there is none."""
    try:
        with Path(f"{page}{SUFFIX}").open("rb") as file:
            batch = Batch.of({**json.loads(file.readline(4096)), "rank": rank})
    except (OSError, ValueError, TypeError):
        return ""
    return json.dumps(vars(batch)) if batch else ""
