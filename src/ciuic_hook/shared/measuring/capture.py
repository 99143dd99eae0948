"""Records a few steps of this rank with torch's profiler."""

from __future__ import annotations

import contextlib
import gc
import os
import statistics
import sys
from collections.abc import Iterator
from time import perf_counter
from typing import Any

from ciuic_hook.shared.log import from_a_signal
from ciuic_hook.shared.measuring.stopwatch import Span, stopwatch

PREFIX = "ciuic."  # of the regions' names in the trace
SUFFIX = ".profile"  # after the path of the progress record: the facts, for the agent
_FEWEST = 3  # unprofiled steps to compare with


class Capture:
    """One profiler recording: a warm-up step, then those that count. An error ends it and goes into `facts`.

    `facts`: the measured fields of `ciuic.formats.protocol.profile.RankProfile`, and `regions`: the final phase of
    each region, which the trace names by the phase that it began with.
    """

    def __init__(self, steps: int) -> None:
        plain_s = statistics.median(stopwatch.recent) if len(stopwatch.recent) >= _FEWEST else None
        self.facts: dict[str, Any] = {"steps": steps, "plain_s": plain_s, "profiled_s": 0.0, "stopped_s": 0.0}
        self.stepped_at = perf_counter()
        self._took: list[float] = []
        self._spans: list[Span] = []
        self._region = contextlib.ExitStack()
        self._open: Span | None = None
        self._profile: Any = None

    @property
    def complete(self) -> bool:
        return "error" in self.facts or len(self._took) > self.facts["steps"]

    def start(self) -> None:
        os.environ.setdefault("KINETO_LOG_LEVEL", "6")  # silences its progress messages
        profiler = sys.modules["torch"].profiler
        kinds = profiler.ProfilerActivity
        with self._guarded():
            profile = profiler.profile(
                activities=[kinds.CPU] if stopwatch.device is None else [kinds.CPU, kinds.CUDA],
                schedule=profiler.schedule(wait=0, warmup=1, active=self.facts["steps"], repeat=1),
                profile_memory=True,
            )
            profile.start()
            self._profile = profile

    def stepped(self) -> None:
        if self.complete:
            return
        self._took.append(perf_counter() - self.stepped_at)
        with self._guarded():
            self._detach()
            if not self.complete:
                self._profile.step()
                stopwatch.listener = self._enter
                self._enter(stopwatch.span)
        self.stepped_at = perf_counter()

    def export(self, trace: str) -> None:
        """Stop and export in the calling thread: both hold the interpreter, so another would stall the next step."""
        begun, took = perf_counter(), self._took[1:]
        if not took:
            self.abandon("ended")
        if self._profile is None:
            return
        with self._guarded():
            self._detach()
            self._profile.stop()  # it synchronizes the device
            os.makedirs(os.path.dirname(trace), exist_ok=True)
            self._profile.export_chrome_trace(trace)
        self._profile = None
        gc.collect()  # torch's profiler is a reference cycle; freeing its events takes long too
        self.facts.update(profiled_s=statistics.median(took), stopped_s=perf_counter() - begun)
        self.facts.update(steps=len(took), regions=[span.phase for span in self._spans])

    def abandon(self, error: str) -> None:
        """`error`: a text, or the name of a `profile_error` label."""
        self.facts.setdefault("error", error)
        profile, self._profile = self._profile, None
        if profile is not None:
            with contextlib.suppress(Exception):  # it may have stopped already
                self._detach()
                profile.stop()

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.abandon(f"{type(error).__name__}: {error}")
            if from_a_signal(error):
                raise

    def _enter(self, span: Span) -> None:
        """A span that goes on after a wait keeps its region."""
        if span is self._open:
            return
        with self._guarded():
            self._region.close()
            self._region.enter_context(sys.modules["torch"].profiler.record_function(PREFIX + span.phase))
            self._spans.append(span)
            self._open = span

    def _detach(self) -> None:
        stopwatch.listener = self._open = None
        self._region.close()
