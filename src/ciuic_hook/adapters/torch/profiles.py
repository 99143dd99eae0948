"""Profiles a program's steps when the agent orders it, and leaves the facts beside the progress record."""

from __future__ import annotations

import json
import os
import sys
import threading
import weakref
from collections.abc import Callable
from time import perf_counter
from typing import Any

from ciuic_hook.runtime import activity
from ciuic_hook.runtime.rank_state import Rank
from ciuic_hook.shared.atomic import replace_file
from ciuic_hook.shared.log import attempt
from ciuic_hook.shared.measuring.capture import SUFFIX, Capture
from ciuic_hook.shared.measuring.readback import capturing
from ciuic_hook.shared.measuring.stopwatch import stopwatch
from ciuic_hook.shared.progress import Capability, Phase, offer
from ciuic_hook.this_process import current

FEATURE = "profiling"
_PATIENCE_S, _PATIENCE_STEPS = 60.0, 10  # without a step; a recording grows for as long as it lasts


class Profiler:
    """Runs requested profiles, one at a time. Each rank decides alone, so ranks may record different steps."""

    def __init__(self) -> None:
        self.started: weakref.WeakSet[Any] = weakref.WeakSet()  # torch's profilers, also those that wait
        self._sequence = -1
        self._order: dict[str, Any] = {}
        self._capture: Capture | None = None

    def stepped(self) -> None:
        if self._capture is not None:
            self._capture.stepped()
            if self._capture.complete:
                self._pause(self._capture.export, self._order["trace"])
        elif (rank := current()) and rank.page.orders_sequence() != self._sequence and not capturing():
            offer(rank.page, Capability.PROFILES)
            self._sequence, orders = rank.page.orders()
            if (order := orders.get("profile")) and order != self._order:
                self._order, self._capture = order, Capture(order["steps"] or (1 if stopwatch.device else 3))
                self._capture.facts["first_step"] = _step(rank) + 2
                if self.started or sys.modules["torch"].autograd._profiler_enabled():  # noqa: SLF001
                    self.abandon("in_use")
                else:
                    self._pause(self._capture.start)

    def check(self) -> None:
        """At a batch or a call of a model."""
        if self._capture is not None:
            limit_s = max(_PATIENCE_S, _PATIENCE_STEPS * (self._capture.facts["plain_s"] or _PATIENCE_S))
            if perf_counter() - self._capture.stepped_at > limit_s:
                self.abandon("no_step")

    def abandon(self, error: str) -> None:
        if self._capture is not None and threading.get_ident() == stopwatch.thread:
            self._pause(self._capture.abandon, error)

    def end(self) -> None:
        """The training is over. The first step of another one offers profiles again."""
        self.abandon("ended")
        if self._sequence >= 0 and (rank := current()):
            self._sequence = -1
            offer(rank.page, Capability.PROFILES, offered=False)

    def _pause(self, action: Callable[..., None], *arguments: str) -> None:
        """The other ranks wait meanwhile, which the phase tells from a stall. The step is not timed."""
        capture, self._capture, rank = self._capture, None, current()
        assert capture is not None
        assert rank is not None
        before, stopwatch.marks = rank.page.read().phase, None
        rank.page.enter(Phase.PROFILE)
        try:
            action(*arguments)
        finally:
            rank.page.enter(before)
        if capture.complete:
            replace_file(rank.record.page + SUFFIX, json.dumps(capture.facts).encode())
        else:
            self._capture = capture


def _step(rank: Rank) -> int:
    """The number of the step that has just ended. Frameworks and `keep` count it later."""
    page = rank.page.read()
    shown = page.step + (page.phase.in_step or rank.record.framework == "loop")
    return shown or activity.counted.get("counted") or stopwatch.steps


profiler = Profiler()
os.register_at_fork(after_in_child=lambda: Profiler.__init__(profiler))


def start(original: Callable[..., Any], profile: Any, /) -> Any:
    """Torch allows one profiler at a time, and the program's comes first."""
    if getattr(profile, "enabled", True):
        attempt(FEATURE, profiler.abandon, "in_use")
    if hasattr(profile, "schedule"):
        profiler.started.add(profile)
    return original(profile)


def stop(original: Callable[..., Any], profile: Any, /) -> Any:
    profiler.started.discard(profile)
    return original(profile)
