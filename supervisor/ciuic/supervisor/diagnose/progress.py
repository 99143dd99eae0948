"""Count training steps in a log, to rule out errors after which training continued."""

import re

from ciuic.formats.log_formats.steps import BAR_COUNTS, STEP
from ciuic.supervisor.diagnose.prefilter import Places

_STEP = re.compile(
    STEP.encode() + rb"|(?<![a-z])epoch[=: \[(]{1,3}(?P<epoch>\d+(?:\.\d+)?)"
    rb"|saved step-0*(?P<saved>\d+)"
    rb"|['\"]loss['\"]: (?P<loss>[\d.]+)"
    rb"|[| ](?=\d+/\d+ )" + BAR_COUNTS.encode()
)
_FINITE_LOSS = re.compile(rb"loss['\"]?[=: |]{1,4}\d")
_BAD_LOSS = re.compile(rb"(?:loss|norm)['\"]?[=: |]{1,4}-?(?:nan|inf)")
_NOT_STEPS = re.compile(
    rb"load|download|tokeniz|\bmap\b|generat|filter|shard|fetch|sanity|error|fail|traceback|timed out|retry"
    rb"|watchdog|exit|abort|killed|overflow|cancel|resum|restor|start|skipping|ended|checking|\bat step"
)
# What a line with a step holds at least; a tqdm bar has its rate.
_STEMS = (b"step", b"iter", b"itr", b"epoch", b"'loss'", b'"loss"', b"it/s", b"s/it")
_GENERATION = re.compile(rb"z g(\d{4}) r\d")
_BREAK = re.compile(rb"[\r\n]")
_ALL_DONE = re.compile(rb"(?<![\d.])(\d{1,12}) ?/ {0,9}\1(?![\d.])")
_LAG = 50  # other ranks are a few steps behind; a number far below means a new epoch or a restart


class Progress:
    """Counts the distinct training steps in lower-case log bytes, however many ranks print them.

    `healthy`: those without a NaN or infinite loss or norm, which shows that a program runs, not that it learns.
    """

    def __init__(self) -> None:
        self.count = 0
        self.healthy = 0
        self.generation = 0
        self.last = b""
        self._high: dict[str, float] = {}

    @property
    def complete(self) -> bool:
        """Whether the last step was the last of all, as in `1000/1000`. The bar of one epoch does not tell."""
        return _ALL_DONE.search(self.last) is not None and not self.last.lstrip().startswith(b"epoch")

    def restart(self) -> None:
        """A new attempt repeats the steps since its checkpoint; they count again."""
        self._high.clear()

    def take(self, lower: bytes, start: int, end: int, *, first_only: bool = False) -> None:
        """The steps printed between these two positions: at most one for each line."""
        at, text, before = 0, lower[start:end], self.count
        places = Places(text, None, _STEMS)
        while at < len(text) and (hit := places.next(at)) >= 0:
            near = max(hit - 500, 0)
            begin = max(text.rfind(b"\n", near, hit), text.rfind(b"\r", near, hit), near - 1) + 1
            stop = found.start() if (found := _BREAK.search(text, hit)) else len(text)
            self._line(text[begin : min(stop, begin + 1000)])
            at = stop + 1
            if first_only and self.count > before:
                return

    def _line(self, line: bytes) -> None:
        found = _STEP.search(line)
        if found is None:
            return
        healthy = _BAD_LOSS.search(line) is None
        if not healthy or _FINITE_LOSS.search(line) or not _NOT_STEPS.search(line):
            self._one(found, _GENERATION.search(line), healthy)

    def _one(self, found: re.Match[bytes], own: re.Match[bytes] | None, healthy: bool) -> None:
        kind = "done" if found["done"] else str(found.lastgroup)
        high = self._high.get(kind, -1.0)
        number = high + 1 if kind == "loss" else float(found[kind])
        if high < number or number < high - _LAG:
            self.count += 1
            self.healthy += healthy
            self._high[kind] = number
            self.last = found.string
        if own is not None:
            self.generation = max(self.generation, int(own[1]))
