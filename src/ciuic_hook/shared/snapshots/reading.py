"""Reads a snapshot after a restart, for scripts and the built-in trainer."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable
from typing import TypeVar

from ciuic_hook.shared.snapshots.client import Client
from ciuic_hook.shared.snapshots.wire import SnapshotError

OF_ONE_RANK = re.compile(r"(?:zero_pp_rank_|rng_state_|\brank-|\b__(?=\d+_\d+\.distcp))(\d+)")
_RETRIES_S = (0.5, 1.0, 2.0)
_T = TypeVar("_T")
_Client = TypeVar("_Client", bound=Client)


def ask(connect: Callable[[], _Client], request: Callable[[_Client], _T]) -> _T:
    """A failed request is repeated on a new connection, as the agent restarts a dead server."""
    for delay_s in _RETRIES_S:
        with contextlib.suppress(SnapshotError), contextlib.closing(connect()) as client:
            return request(client)
        time.sleep(delay_s)
    with contextlib.closing(connect()) as client:
        return request(client)


def is_needed(path: str, rank: int, writer: int | None = None) -> bool:
    """Whether the file is common to all ranks, or this rank's. `writer`: by default the number in its name."""
    owner = OF_ONE_RANK.search(path)
    return owner is None or rank == (int(owner[1]) if writer is None else writer)
