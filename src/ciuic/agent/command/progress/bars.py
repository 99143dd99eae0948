"""Reads tqdm bars, and tells the training bar from those of downloads, data preparation and evaluation."""

import re
from dataclasses import dataclass

from ciuic.formats.log_formats.steps import BAR
from ciuic_hook.shared.programs import NUMBER

_BAR = re.compile(r"\d%\|[^|]{0,400}\| {0,12}" + BAR)
_SCALES = {"k": 10**3, "M": 10**6, "G": 10**9}
_STEP_RATE = re.compile(r" ?(?:s/ ?)?(?:it|iters?|steps?|batch(?:es)?|updates?)(?:/s)?")
# What srun --label, torchrun --tee and pdsh put before a line.
_LABEL = re.compile(r"\s*(?:\d{1,6}: (?=.)|\[[\w.-]{1,64}\]:)")
_OTHER_WORK = re.compile(
    r"load|fetch|\bmap|filter|tokeniz|generat|pars|pack|shard|writ|sav|extract|convert|process|encod|embed|cach"
    r"|dataset|split|eval|\bval(?:id|\b|_)|\btest|predict|sanity|infer|sampl|captur|warm|compil|merg|quantiz|finding",
    re.IGNORECASE,
)
_TRAINING = re.compile(r"train|tun(?:e|ing)|step|iter|epoch|loss|\bsft\b|训练", re.IGNORECASE)
_EPOCH = re.compile(r"epoch[ :=\[#]{0,3}(\d{1,9})", re.IGNORECASE)
_EPOCHS = re.compile(r"epochs?", re.IGNORECASE)
_FIGURE = re.compile(r"[\w/]{1,40} ?[=:] ?-?[\d.]{1,20}")
_LOSS = re.compile(
    rf"(?<![\w/])(?:train(?:ing)?[_/]|step_|reduced_train_)?loss(?:_step)? ?[=:] ?({NUMBER})", re.IGNORECASE
)


@dataclass(frozen=True, kw_only=True)
class Bar:
    """One drawing of a bar that may count training steps. `named`: its description or its loss says that it does."""

    done: int
    total: int
    elapsed_s: int
    named: bool
    epoch: int | None
    loss: float | None

    @property
    def full(self) -> bool:
        return self.done >= self.total


def read_bar(text: str) -> Bar | None:
    """The last bar in the text; None if there is none, or if it counts something other than steps."""
    found = list(_BAR.finditer(text))
    if not found or not _STEP_RATE.fullmatch(found[-1]["rate"]):
        return None
    match, start = found[-1], found[-2].end() + 1 if len(found) > 1 else 0
    before = text[start : match.start()][-200:].rstrip("0123456789")
    label = _LABEL.match(before)
    description = before[label.end() if label else 0 :].strip(" :")
    loss = _LOSS.search(match["postfix"]) or _LOSS.search(description)
    named = bool(loss or _TRAINING.search(description))
    if _OTHER_WORK.search(_FIGURE.sub("", description)) or _EPOCHS.fullmatch(description):
        return None
    if description and not named:
        return None
    epoch = _EPOCH.search(description)
    return Bar(
        done=_count(match["done"]),
        total=_count(match["total"]),
        elapsed_s=sum(int(part) * 60**power for power, part in enumerate(match["elapsed"].split(":")[::-1])),
        named=named,
        epoch=int(epoch[1]) if epoch else None,
        loss=float(loss[1]) if loss else None,
    )


def _count(text: str) -> int:
    return round(float(text.rstrip("kMG")) * _SCALES.get(text[-1], 1))


class TrainingBar:
    """Follows the bar that counts training steps.

    Trainer's training and evaluation bars have no description. The outer one is taken, and a loss confirms it.
    """

    def __init__(self) -> None:
        self._bar: Bar | None = None
        self._other: Bar | None = None  # drawn since, and not taken
        self._confirmed = False
        self._closed = False
        self._earlier = 0  # steps of the epochs before this bar
        self.first_epoch = 1
        self.resumed = 0  # the step of the checkpoint that this start was given
        self.first_total = 0  # of the bar in a start without one

    @property
    def step(self) -> int | None:
        step = None if self._bar is None else self._earlier + self._bar.done
        return None if step is None or step < self.resumed else step

    @property
    def _length(self) -> int:
        return self._bar.total if self._bar else 0

    @property
    def total(self) -> int:
        return 0 if self._bar is None else self._earlier + self._bar.total

    @property
    def of_epoch(self) -> bool:
        """Whether more bars may follow, so that `total` is not the training's."""
        return self._bar is not None and (self._bar.epoch is not None or self._earlier > self.resumed)

    @property
    def full(self) -> bool:
        return self._bar is not None and self._bar.full

    @property
    def is_anonymous(self) -> bool:
        """Neither its description nor a loss shows that it counts training steps."""
        return self._bar is not None and not self._confirmed

    def take(self, bar: Bar) -> bool:
        """Whether this drawing belongs to the training bar."""
        if bar.epoch == 0:
            self.first_epoch = 0
        known = self._bar
        if known is None or (bar.named and not known.named):
            self._begin(bar)
        elif bar.total == known.total and bar.named == known.named and not self._closed:
            return self._continue(bar, known)
        elif bar.named or (known.full and not self._confirmed):
            self._begin(bar)
        else:
            self._other = bar
            return False
        return True

    def confirm(self) -> None:
        """A training loss was printed, so the bar that is running counts training steps."""
        other = self._other
        if other is not None and not other.full and (self.full or self._closed or not self._confirmed):
            self._begin(other)
        self._confirmed = self._bar is not None

    def close(self) -> None:
        """The training has ended, perhaps before its bar was full."""
        self._closed, self._confirmed, self._other = True, True, None

    def _begin(self, bar: Bar) -> None:
        self._bar, self._other, self._confirmed, self._closed = bar, None, bar.named, False
        self._earlier = self._before(bar)
        remaining = abs(self.first_total - self.resumed - bar.total) <= 1 and bar.total != self.first_total
        if bar.epoch is None and bar.done < self.resumed and (remaining or bar.total < self.resumed):
            self._earlier = self.resumed  # it counts the remaining steps, or those of one epoch

    def _continue(self, bar: Bar, known: Bar) -> bool:
        if bar.epoch is not None and known.epoch is not None and bar.epoch != known.epoch:
            if bar.epoch < known.epoch and not known.full:
                return False  # another rank's, a moment late
            # One bar may also run through all epochs and only change its description.
            self._earlier = self._before(bar) if bar.done < known.done or known.full else self._earlier
        elif bar.done < known.done or bar.elapsed_s < known.elapsed_s:
            next_epoch = bar.epoch is None and bar.done <= 1 and (known.full or bar.named)
            if not next_epoch:
                return False
            self._earlier += known.total
        self._bar, self._other = bar, None
        return True

    def _before(self, bar: Bar) -> int:
        return 0 if bar.epoch is None else max(0, bar.epoch - self.first_epoch) * bar.total
