"""Counts the time in torch's collectives as waiting. Loaded in the middle of `import torch`."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from ciuic_hook.shared.log import guarded
from ciuic_hook.shared.measuring.point_to_point import watch_waits
from ciuic_hook.shared.measuring.stopwatch import FEATURE, stopwatch

LOGGER = "torch.distributed.c10d_logger"


def instrument(logger: Any) -> None:
    """Extend the decorator of all collectives, so that each has one identity: torch.compile looks it up by that."""
    decorate = logger._exception_logger  # noqa: SLF001
    if sys.modules["torch"].__version__ >= "2.3":
        logger._exception_logger = lambda function: waiting(decorate(function))  # noqa: SLF001


def waiting(function: Callable[..., Any]) -> Callable[..., Any]:
    torch = sys.modules["torch"]

    @functools.wraps(function)
    def collective(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or stopwatch.marks is None:
            return function(*args, **kwargs)
        if asynchronous := bool(kwargs.get("async_op")):
            guarded(FEATURE, watch_waits, torch.distributed.distributed_c10d.Work)
        before = guarded(FEATURE, stopwatch.begin_wait, asynchronous)
        try:
            return function(*args, **kwargs)
        finally:
            if before is not None:
                guarded(FEATURE, stopwatch.switch, before)

    return collective
