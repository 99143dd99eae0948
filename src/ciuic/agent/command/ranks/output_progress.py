"""Progress that a custom script's output shows, for ranks that report no step themselves."""

import math
import re
from collections.abc import Iterable
from dataclasses import replace

from ciuic.agent.command.progress.bars import TrainingBar
from ciuic.agent.command.progress.log_lines import LogMark, LogProgress
from ciuic.agent.command.progress.numbers import Numbers, numbers_in
from ciuic.agent.command.ranks.numerics import NumericsTracker
from ciuic.agent.command.ranks.training import LoggedTraining
from ciuic.agent.containment import contained
from ciuic.agent.workers.worker import Logged, Watched
from ciuic.states import Source

EXACT = frozenset({Source.PROGRAM, Source.FRAMEWORK})
_BREAK = re.compile(rb"[\r\n]")
_LONGEST = 8192
_ANONYMOUS_BAR_S = 1200.0  # less than the default limit for a hang: such a bar may count files, or be left
_BURST, _BURST_AFTER_S = 8, 60.0  # so many steps at once, so long after the last, have waited in a buffer


class OutputProgress:
    """Reads all output of one generation on this node. `written_at`: when the last byte came."""

    def __init__(self, pattern: str, now: float, numerics: NumericsTracker | None = None) -> None:
        self.written_at = self._now = now
        self._numerics = numerics or NumericsTracker()
        self._burst = (now, 0.0, 0)  # when the newest steps came, after how long, and how many
        self._step = 0  # as the ranks report it
        self._last_text = ""
        self._progress = LogProgress(pattern)
        self._logged: Logged | None = None
        self._tails: dict[
            int, tuple[bytes, bool]
        ] = {}  # by stream: the unfinished line, and whether it is redrawn
        self._needed = True
        self._final = False
        self.training: LoggedTraining | None = LoggedTraining()  # None once the ranks report a total

    def feed(self, stream: int, data: bytes) -> None:
        """Take raw output. A progress bar ends no line, so an unfinished one after a carriage return counts."""
        self.written_at = self._now
        if not self._needed and self._numerics.watched and self.training is None:
            return
        tail, redrawn = self._tails.get(stream, (b"", False))
        *pieces, tail = _BREAK.split(tail + data)
        if pieces:
            redrawn = data.rfind(b"\r") > data.rfind(b"\n")
        self._tails[stream] = (tail[:_LONGEST], redrawn)
        for piece in filter(None, [*pieces, tail if redrawn else b""]):
            self.read(piece[:_LONGEST].decode(errors="replace"))

    def finish(self) -> None:
        """The silence up to the next step's line is no hang."""
        self._logged = self._logged and replace(self._logged, finished=True)

    @property
    def _bar(self) -> TrainingBar:
        return self._progress._bar  # noqa: SLF001

    def _forget(self) -> None:
        """The program has ended, and its ranks have told their last step themselves."""
        self._final = True

    def assign(self, workers: Iterable[Watched], now: float) -> None:
        """Give the newest mark to the lowest rank, unless some rank knows better."""
        ordered = sorted(workers, key=lambda worker: worker.rank)
        exact = next((worker for worker in ordered if worker.source in EXACT and worker.reading.step), None)
        if exact is None and not self._needed:
            self._tails.clear()  # or their old step would be read once the ranks have exited
        self._needed = exact is None
        # Beside a framework's steps a bar gives the total. After them, it counts if another program is seen to train.
        active = any(worker.source is Source.ACTIVITY for worker in ordered)
        self._progress.bars = exact is not None or not self._step or active
        if exact is not None:
            self._logged, self._step, page = None, exact.reading.step, exact.reading
            if exact.source is Source.PROGRAM and (page.has_loss or math.isfinite(page.loss)):
                self._numerics.take(page.step, page.loss, None, self._now, source="program")
            elif self._numerics.watched:
                self._numerics.end_finding()
        self._now, self._logged = now, None if self._final else self._logged
        if self._logged and self._bar.is_anonymous and now - self._logged.at > _ANONYMOUS_BAR_S:
            self.finish()
        for index, worker in enumerate(ordered):
            worker.logged = self._logged if index == 0 and worker.source not in EXACT else None

    def read(self, text: str) -> None:
        """Take one line, or one drawing of a bar."""
        mark, readable = None, False
        with contained("progress in the output"):
            found = self._progress.read(text) if self._needed or self.training else None
            if self.training is not None:
                self.training.take(text, found)
            mark, readable = found if self._needed else None, True
            mark = self._read_numbers(text, mark) if self._needed or not self._numerics.watched else None
        if not readable and self._logged:  # it may have been a step, so the silence is no hang
            self._logged = replace(self._logged, at=self._now)
        if mark is None:
            return
        before = self._logged or Logged(step=0, loss=math.nan, at=self._now)
        step = before.step if mark.step is None else mark.step
        loss = before.loss if mark.loss is None else mark.loss
        non_finite = before.non_finite if mark.loss is None else not math.isfinite(loss)
        moved = step != before.step or str(loss) != str(before.loss)  # NaN differs from itself
        at = self._now if moved else before.at
        finished = (moved and self._is_buffered()) or mark.finished
        # A bar repeats its last loss until the program logs the next one.
        loss_step = before.loss_step if mark.loss is None or loss == before.loss else step
        self._logged = Logged(
            step=step, loss=loss, at=at, finished=finished, non_finite=non_finite, loss_step=loss_step
        )

    def _is_buffered(self) -> bool:
        """Count a step's line. If the program's output is buffered, the silence that follows is no hang."""
        at, gap_s, count = self._burst
        gap_s, count = (gap_s, count + 1) if at == self._now else (self._now - at, 1)
        self._burst = (self._now, gap_s, count)
        return count >= _BURST and gap_s > _BURST_AFTER_S

    def _read_numbers(self, text: str, mark: LogMark | None) -> LogMark | None:
        """Pass loss and gradient norm on. Returns the mark, with NaN where Trainer's filter has put 0."""
        found = numbers_in(text[:_LONGEST]) or Numbers()
        if mark is not None and mark.loss == 0 and not math.isfinite(found.norm or 0):
            mark = replace(mark, loss=math.nan)
        known = mark.loss if mark else None
        if (known, found.loss, found.norm) == (None, None, None) or (
            mark is None and text == self._last_text
        ):
            return mark
        self._last_text = text  # an unfinished line is read again at each turn
        step = (mark and mark.step) or found.step or (self._logged.step if self._logged else self._step)
        loss, source = (
            (found.loss, "counted" if found.counted else "guess") if known is None else (known, "log")
        )
        self._numerics.take(step, loss, found.norm, self._now, source=source)
        return mark
