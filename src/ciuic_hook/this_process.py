"""What the hook knows about the process that it runs in. `startup` sets it, and the adapters read it."""

from __future__ import annotations

import os
import sys

from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.process_role import origin

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ciuic_hook.runtime.rank_state import Rank
    from ciuic_hook.warm.process import Process

unreported = False  # the agent cannot see this process, which still resumes and watches for NaN
environment: dict[str, str] = {}  # as it was when Python started
warm: Process | None = None
each_start: list[Callable[[], object]] = []


def write_by_line() -> None:
    """As on a terminal. Any other process keeps its buffer, which decides the order of its and its children's lines."""
    try:  # noqa: SIM105 - contextlib is slow to import
        sys.__stdout__.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    except (AttributeError, OSError, ValueError):  # it is closed
        pass


def at_each_start(prepare: Callable[[], object]) -> None:
    """Call it now, and again after a warm restart: for what is decided while the program imports."""
    each_start.append(prepare)
    prepare()


def before_use() -> None:
    """The hook is about to act for this generation, which a parked copy must not have done."""
    if warm is not None:
        warm.effects.effect("ciuic")


def aside(work: Callable[[], None]) -> None:
    """For what a warm restart need not repeat, and which must therefore not prevent one."""
    if warm is None:
        work()
    else:
        warm.effects.aside(work)


def is_child() -> bool:
    """Whether this process was forked, or started by `multiprocessing`."""
    return origin.is_child()


def changed(variable: str) -> bool:
    """Whether the program has set this environment variable itself."""
    return os.environ.get(variable) != environment.get(variable)


def register(**known: Any) -> Rank | None:
    """See `ciuic_hook.runtime.rank.register`; None also if that fails."""
    if (
        known.get("confirmed") or "source" in known
    ):  # a kill must not lose the lines of steps that are not repeated
        write_by_line()
    if unreported:
        return None
    before_use()
    known.update(warm.facts if warm else {})
    rank: Rank | None = attempt("rank reporting", _register, known)
    return rank


def _register(known: dict[str, Any]) -> Rank | None:
    from ciuic_hook.runtime import rank

    return rank.register(**known)


def current() -> Rank | None:
    """This process's registration, if it has one."""
    before_use()
    return registration()


def registration() -> Rank | None:
    """`current` for a caller that does not act on it."""
    module = sys.modules.get("ciuic_hook.runtime.rank")
    rank: Rank | None = module.current() if module else None
    return rank
