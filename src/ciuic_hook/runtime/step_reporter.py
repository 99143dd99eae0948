"""Step, phase and loss of a training, as the outermost framework reports them."""

from __future__ import annotations

import re
import sys
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.runtime import activity
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.rank_state import Rank
from ciuic_hook.shared.measuring.readback import Readback, capturing, scalar
from ciuic_hook.shared.programs import OBSERVED
from ciuic_hook.shared.progress import Phase
from ciuic_hook.shared.record import Source

_STOPS_EARLY = re.compile(r"Prun|Stop(?!Iteration)|TunerExit")  # as Optuna's TrialPruned


class StepReporter:
    """Reports a training's progress. Only the `holder` writes the record, and not if the program does so itself."""

    holder: StepReporter | None = None

    def __init__(self, rank: Rank, framework: str) -> None:
        self.rank, self.framework = rank, framework
        self._begun = False
        self._losses = Readback()

    @classmethod
    def open(cls, framework: str) -> StepReporter | None:
        """Take the progress record. None inside another training, and in a process that is no rank."""
        holder = cls.holder
        # These never say that they have finished, and frameworks run on top of them.
        if holder is not None and holder.rank is this_process.current() and holder.framework not in OBSERVED:
            return None
        rank = this_process.register(confirmed=True, framework=framework)
        if rank is None:
            return None
        activity.start()
        watch.run(watch.begin_training)
        cls.holder = cls(rank, framework)
        return cls.holder

    @property
    def _marks(self) -> bool:
        return self._begun and StepReporter.holder is self and not self.rank.reports_itself()

    def begin(self, step: int, total: int = 0) -> None:
        """Call once the checkpoint is loaded: the first step that is reported counts as the resume point."""
        self._begun = True
        self.rank.update(total=total, finished=False, left=False)
        if self._marks:
            self.rank.page.mark(step=step, phase=Phase.DATA)
            self.rank.update(source=Source.FRAMEWORK)

    def mark(self, step: int, phase: Phase) -> None:
        if self._marks:
            self.rank.page.mark(step=step, phase=phase)

    def enter(self, phase: Phase) -> None:
        if self._marks:
            self.rank.page.enter(phase)

    def report(self, loss: float, step: int, tokens: int = 0) -> None:
        if self._marks:
            self.rank.page.report(loss=loss, tokens=tokens, step=step)

    def report_tensor(self, loss: Any, step: int, factor: float = 1.0) -> None:
        """Never waits for a device: a CUDA loss is copied asynchronously, and reported by a later call."""
        tensor = scalar(loss)
        if tensor is not None and self._marks and not capturing():
            self._losses.poll()
            self._losses.add(tensor, lambda value: self.report(value * factor, step))

    def close(self) -> None:
        error = sys.exc_info()[1]
        if (
            self._begun
            and not self.rank.record.left
            and (error is None or _STOPS_EARLY.search(type(error).__name__))
        ):
            self.rank.update(finished=True)
        if error is None:
            watch.run(watch.end_training)
        if failed := isinstance(error, Exception):  # the program may catch it and go on
            self.rank.raised = id(error), self.rank.page.read().phase
        self.enter(Phase.UNKNOWN if failed else Phase.EXIT)
        if StepReporter.holder is self:
            StepReporter.holder, watch.paused = None, bool
