"""Where a rank's time goes, by phase of the step.

A rank is in exactly one phase at any time. Some spans are named only by what ends them: the time before a backward
pass was a forward pass, even if no model call was seen.

Saves, evaluations and long waits are rare, so the host's clock times all of them. The rest is timed in a sample of the
steps. On a GPU their boundaries are events that a later step reads: work that the host does while the device is busy
costs nothing, and so does not count. The totals are in a file beside the progress record; see `ciuic.formats.protocol.speed`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from time import perf_counter
from typing import Any

from ciuic_hook.shared.log import guarded
from ciuic_hook.shared.measuring.batch_record import Record, named_tensors
from ciuic_hook.shared.measuring.readback import capturing

FEATURE = "timing steps"
SUFFIX = ".times"
DATA, FORWARD, BACKWARD, OPTIMIZER, WAIT, OTHER = "data", "forward", "backward", "optimizer", "wait", "other"
SAVE, EVALUATE = "save", "evaluate"
COMPUTE, APART = (FORWARD, BACKWARD, OPTIMIZER), (SAVE, EVALUATE)
PHASES = (DATA, *COMPUTE, WAIT, OTHER, *APART)
LONG = {DATA: "long_data", OTHER: "long_other"}  # the totals of spans that a sample would miss
_LONG_STEPS = 2.0
_WARM_UP = 2  # steps that compile, allocate and rebuild buckets
_FIRST = 48  # steps that are all timed
_SAMPLE_S = 0.5  # of training for each timed step
_GOLDEN = 0.6180339887498949  # its multiples fall evenly on every period that a program may have
_WRITE_S = 1.0
_MOST_MARKS = 16384


class Span:
    """Its phase may be corrected until the step ends."""

    __slots__ = ("phase",)

    def __init__(self, phase: str) -> None:
        self.phase = phase


class Stopwatch:
    """Times the phases of the thread that trains, which is always in exactly one `span`.

    `marks` is None in a step that is not timed. `facts` are written with the totals.
    `listener` hears each span but waiting, while a profile is made.
    """

    def __init__(self) -> None:
        self.span = Span(OTHER)
        self.marks: list[tuple[Span, Any]] | None = None
        self.thread = 0
        self.device: Any = None  # None: the host's clock
        self.facts: dict[str, float] = {}
        self.listener: Callable[[Span], object] | None = None
        self.recent: deque[float] = deque(maxlen=20)  # seconds of the last steps
        self.steps = 0
        self._record: Record | None = None
        self._stream: Any = None
        self._since = self._stepped_at = self._written_at = self._step_s = 0.0
        self._totals: dict[str, float] = defaultdict(float)
        self._apart = defaultdict[str, float](float)  # in this step; what follows the last one does not count
        self._counts: dict[str, float] = defaultdict(float)
        self._unread: deque[tuple[list[tuple[Span, Any]], dict[str, float]]] = deque(maxlen=64)

    def start(self, page: str) -> None:
        """Begin a training's totals, in the calling thread."""
        if self._record is not None:
            self._record.close()
        self._record, self.thread, self.steps = Record(page, SUFFIX), threading.get_ident(), 0
        self.facts, self.device, self._step_s = {}, None, 0.0

    def enter(self, phase: str) -> Span:
        """Returns the span that it interrupts. A name that is no phase counts as `OTHER`."""
        return self.switch(Span(phase))

    def switch(self, span: Span) -> Span:
        before, now = self.span, perf_counter()
        if before.phase in APART:
            self._apart[before.phase] += now - self._since
        self.span, self._since = span, now
        if self.marks is not None:
            self._mark(self.marks, now)
        if self.listener is not None and span.phase != WAIT:
            self.listener(span)
        return before

    def count_if_long(self) -> None:
        """Before a loader's call and after it. A device cannot hide a span of several steps, as at an epoch's start."""
        seconds = perf_counter() - self._since
        if seconds > _LONG_STEPS * self._step_s > 0 and self.span.phase in LONG:
            self._apart[LONG[self.span.phase]] += seconds
            if self.marks:
                self.marks[-1] = Span(SAVE), self.marks[-1][1]  # which leaves it out of the sample

    def begin_wait(self, asynchronous: bool) -> Span | None:
        """Before a collective in a timed step. Returns the span to go on with, if the wait can be measured."""
        torch = sys.modules["torch"]
        in_backward = torch._C._current_graph_task_id() != -1  # noqa: SLF001 - a device has its own thread
        if self.span.phase in (WAIT, *APART) or not (in_backward or threading.get_ident() == self.thread):
            return None
        if asynchronous or (self._stream and torch.cuda.current_stream(self.device) != self._stream):
            self.facts["overlapped"] = 1
            return None
        return self.enter(WAIT)

    def sizes(self, batch: Any) -> dict[str, int]:
        """Empty in a step that is not timed. A batch's tokens are `input_ids`, or else a first matrix of integers."""
        if self.marks is None or not (found := named_tensors(batch)):
            return {}
        name, first = next((item for item in found if item[0] == "input_ids"), found[0])
        tokens = first.numel() * (name == "input_ids" or (first.dim() == 2 and not first.is_floating_point()))
        return {"samples": len(first), "tokens": tokens, "size": sum(item.numel() for _, item in found)}

    def count(self, sizes: dict[str, int]) -> None:
        for name, value in sizes.items():
            self._counts[name] += value

    def forget_counts(self) -> None:
        self._counts.clear()

    def stepped(self) -> None:
        """A step is complete."""
        self.enter(OTHER)
        now, seconds, self.steps = self._since, self._since - self._stepped_at, self.steps + 1
        if self.marks is not None:
            self._unread.append((self.marks, self._counts))
        self.marks, self._stepped_at = None, now
        while self._apart:
            name, spent = self._apart.popitem()
            self._totals[name] += spent
        if self.steps <= _WARM_UP:
            self._totals.clear()
            self._unread.clear()
        else:
            self._step_s += (seconds - self._step_s) / min(self.steps - _WARM_UP, 16)
            self.recent.append(seconds)
            self._totals["steps"] += 1
            self._totals["elapsed"] += seconds
            self._read()
        if self.steps < _FIRST or self.steps * _GOLDEN % 1 < self._step_s / _SAMPLE_S:
            cuda = sys.modules["torch"].cuda
            self._stream = None if self.device is None else cuda.current_stream(self.device)
            self.marks, self._counts = [], defaultdict(float)
            self._mark(self.marks, now)
        if now - self._written_at > _WRITE_S:
            self.write()

    def write(self) -> None:
        self._written_at = perf_counter()
        if self._record is not None and self._totals:
            self._record.write(**self._totals, **self.facts)

    def _mark(self, marks: list[tuple[Span, Any]], now: float) -> None:
        stamp: Any = now
        if len(marks) > _MOST_MARKS or (self._stream is not None and capturing()):
            self.marks = None
            return
        if self._stream is not None:
            stamp = sys.modules["torch"].cuda.Event(enable_timing=True)
            stamp.record(self._stream)
        marks.append((self.span, stamp))

    def _read(self) -> None:
        """Add the timed steps that the device has finished to the totals."""
        while self._unread:
            marks, step = self._unread[0]
            on_host = isinstance(marks[0][1], float)
            if not on_host and (capturing() or not marks[-1][1].query()):
                return
            self._unread.popleft()
            for (span, start), (_, end) in zip(marks, marks[1:]):
                if span.phase not in APART:
                    phase = span.phase if span.phase in PHASES else OTHER
                    step[phase] += end - start if on_host else start.elapsed_time(end) / 1000
            work = step[FORWARD] + step[BACKWARD] + step[OPTIMIZER] + step[OTHER]
            step.update(timed=1, data2=step[DATA] ** 2, work2=work**2, size2=step["size"] ** 2)
            for name, value in step.items():
                self._totals[name] += value


stopwatch = Stopwatch()
os.register_at_fork(after_in_child=lambda: Stopwatch.__init__(stopwatch))


@contextlib.contextmanager
def saving() -> Iterator[None]:
    counts = threading.get_ident() == stopwatch.thread and stopwatch.span.phase != SAVE
    before = guarded(FEATURE, stopwatch.enter, SAVE) if counts else None
    try:
        yield
    finally:
        if before is not None:
            guarded(FEATURE, stopwatch.switch, before)
