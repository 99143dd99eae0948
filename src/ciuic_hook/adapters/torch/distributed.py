"""Finds ranks where they join a process group. Loaded in the middle of `import torch`."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.runtime import exits
from ciuic_hook.shared.log import attempt


def watch_process_group(c10d: Any) -> None:
    """Register before the rendezvous, which may hang, and correct the numbers after it."""
    original = c10d.init_process_group

    @functools.wraps(original)
    def init_process_group(*args: Any, **kwargs: Any) -> Any:
        given = {**dict(zip(("world_size", "rank"), args[3:])), **kwargs}
        attempt("rank reporting", _join, given.get("rank", -1), given.get("world_size", -1))
        attempt("the flight recorder", _prepare_recorder)
        result = original(*args, **kwargs)
        attempt("rank reporting", lambda: _join(c10d.get_rank(), c10d.get_world_size()))
        attempt("the flight recorder", _offer_recorder, c10d)
        return result

    c10d.init_process_group = init_process_group


def _join(rank: int | None, world_size: int | None) -> None:
    known: dict[str, int] = {}
    if rank is None or world_size is None or rank < 0 or world_size < 0:
        rank, world_size = (int(os.environ.get(name) or 0) for name in ("RANK", "WORLD_SIZE"))
    if world_size > 1:  # tasks that each form a group of their own keep the launcher's numbers
        known = {"rank": int(rank), "world_size": int(world_size)}
    if this_process.changed("LOCAL_RANK") and os.environ.get("LOCAL_RANK", "").isdecimal():
        known["local_rank"] = int(os.environ["LOCAL_RANK"])
    if this_process.register(confirmed=True, **known):
        from ciuic_hook.runtime import activity

        attempt("activity reporting", activity.start)


def _prepare_recorder() -> None:
    from ciuic_hook.shared.measuring.flight_recorder import switch_on

    if (rank := this_process.current()) is not None:
        switch_on(rank.record.page, sys.modules["torch"].__version__)


def _offer_recorder(c10d: Any) -> None:
    """Mismatched collectives are proved by it. Unlike NCCL, Gloo cannot be asked from outside."""
    from ciuic_hook.runtime import rank
    from ciuic_hook.shared.measuring import flight_recorder, point_to_point

    current = rank.current()
    if current is not None and c10d.get_world_size() > 1:
        flight_recorder.offer(current.record.page)
        point_to_point.instrument(c10d)


def _set_spawn_index(index: int) -> None:
    from ciuic_hook.runtime import rank

    rank.spawn_index = index


def watch_spawn(spawn: Any) -> None:
    """`torch.multiprocessing.spawn` catches the exceptions of its children."""
    original = spawn._wrap  # noqa: SLF001

    @functools.wraps(original)
    def _wrap(function: Callable[..., object], *args: Any, **kwargs: Any) -> Any:
        def run(index: int, *arguments: Any) -> None:
            attempt("rank reporting", _set_spawn_index, index)
            try:
                function(index, *arguments)
            except Exception as error:
                if rank := this_process.register():
                    attempt("exception reporting", exits.report_exception, rank, error)
                raise

        return original(run, *args, **kwargs)

    spawn._wrap = _wrap  # noqa: SLF001
