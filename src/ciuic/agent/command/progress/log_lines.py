"""Step and loss from a program's output: the lines of known programs, tqdm bars, or the user's pattern."""

import re
from dataclasses import dataclass, field, replace

from ciuic.agent.command.progress.bars import TrainingBar, read_bar
from ciuic_hook.shared.programs import LOG_FORMATS, TRAINER_LOG

_LONGEST = 8192  # characters of a line that are read
_LONGEST_FOR_PATTERN = 1024  # a user's pattern may backtrack
_LARGEST_STEP = 2**62
ESCAPE = re.compile(r"\x1b\[[0-9;?]{0,32}[A-Za-z]")
_LINE_BREAK = re.compile(r"[\r\n]")
_TRAINER_STEP, _TRAINER_LOSS, _TRAINER_END = map(
    re.compile, (TRAINER_LOG.step, TRAINER_LOG.loss, TRAINER_LOG.end)
)
_NUMBERED = [(re.compile(known.step), re.compile(known.loss)) for known in LOG_FORMATS.values()]
_TOTALS = [re.compile(known.total) for known in LOG_FORMATS.values() if known.total]
# Added to the `loss` group of a user's pattern, which is usually written for digits.
_LOSS_GROUP, _OR_NOT_FINITE = "(?P<loss>", r"(?i:\s*(?<![a-z])[-+]?(?:nan|inf(?:inity)?)(?![a-z]))|"


@dataclass(frozen=True)
class LogMark:
    """What a line tells; None where it does not. `finished`: the last step is done, so silence may follow."""

    step: int | None = None
    loss: float | None = None
    finished: bool = False
    total: int = field(default=0, compare=False)  # the step at which the training is to end
    guessed: bool = field(default=False, compare=False)  # by a bar, which may be left early on purpose
    partial: bool = field(default=False, compare=False)  # `total` is only the end of the present epoch


class LogProgress:
    """Reads the output of one start of a command, in order."""

    def __init__(self, pattern: str = "") -> None:
        """`pattern`: `monitor.log_pattern`, which replaces the known formats."""
        self._pattern = (
            re.compile(pattern.replace(_LOSS_GROUP, _LOSS_GROUP + _OR_NOT_FINITE)) if pattern else None
        )
        self._bar = TrainingBar()
        self._total = 0  # from a line before the steps
        self.bars = True  # whether bars are read
        self._numbered = False  # the lines have step numbers, which are more exact than a bar

    def read(self, line: str) -> LogMark | None:
        """The progress in this line, which may hold several drawings of a bar; None if it tells none."""
        found = None
        for part in _LINE_BREAK.split(line):
            mark = self._read(ESCAPE.sub("", part[:_LONGEST])) if part else None
            found = _merged(found, mark)
        return found

    def _read(self, text: str) -> LogMark | None:
        if self._pattern is not None:
            return _by_pattern(self._pattern, text[:_LONGEST_FOR_PATTERN])
        return _merged(self._by_bar(text), self._by_number(text) or self._by_trainer(text))

    def _by_bar(self, text: str) -> LogMark | None:
        if "v_num=" in text or text.startswith(("Training: |", "Training: 0it")):
            self._bar.first_epoch = 0  # Lightning
        bar = read_bar(text) if self.bars and "%|" in text else None
        if bar is None or (self._numbered and not bar.named) or not self._bar.take(bar):
            return None
        return self._at_bar(bar.loss)

    def _by_number(self, text: str) -> LogMark | None:
        for step_pattern, loss_pattern in _NUMBERED:
            if step := step_pattern.search(text):
                return self._numbered_mark(step, loss_pattern.search(text))
        if total := next(filter(None, (pattern.search(text) for pattern in _TOTALS)), None):
            self._total = int(total["total"])
        return None

    def _numbered_mark(self, found: re.Match[str], loss: re.Match[str] | None) -> LogMark:
        self._numbered = True
        step, total = int(found["step"]), int(found.groupdict().get("total") or self._total)
        return LogMark(step, float(loss[1]) if loss else None, finished=0 < total <= step, total=total)

    def _by_trainer(self, text: str) -> LogMark | None:
        if "{" not in text:
            return None
        if _TRAINER_END.search(text):
            self._bar.close()
            self._numbered = False
            return LogMark(finished=True)
        loss = _TRAINER_LOSS.search(text)
        if loss is None:
            return None
        step = _TRAINER_STEP.search(text)
        if step is not None:
            return self._numbered_mark(step, loss)
        self._bar.confirm()
        return self._at_bar(float(loss[1]))

    def _at_bar(self, loss: float | None) -> LogMark:
        bar = self._bar
        return LogMark(bar.step, loss, finished=bar.full, total=bar.total, guessed=True, partial=bar.of_epoch)


def _merged(first: LogMark | None, later: LogMark | None) -> LogMark | None:
    if first is None or later is None:
        return first or later
    step = first.step if later.step is None else later.step
    loss = first.loss if later.loss is None else later.loss
    return replace(later if later.total else first, step=step, loss=loss, finished=later.finished)


def _by_pattern(pattern: re.Pattern[str], text: str) -> LogMark | None:
    found = pattern.search(text)
    if found is None:
        return None
    groups = found.groupdict()
    step, loss = _number(groups.get("step")), _number(groups.get("loss"))
    whole = int(step) if step is not None and 0 <= step < _LARGEST_STEP else None
    total = _number(groups.get("total")) or 0
    return (
        None
        if whole is None and loss is None
        else LogMark(whole, loss, total=int(total) if 0 < total < _LARGEST_STEP else 0)
    )


def _number(text: str | None) -> float | None:
    """Also with thousands separators, or with the full stop that ends a sentence."""
    try:
        return float((text or "").replace(",", "").rstrip("."))
    except ValueError:
        return None
