"""What the logs of one attempt say while it runs: node logs and the output of the job's shell, read as they grow.

Bounded work: a few files are looked at a tick, a few megabytes read; what is far behind is jumped over, for these
lines only complete what exit records say. A supervisor that comes late reads the ends of the logs.
"""

import math
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from ciuic.formats.layout import AttemptDir
from ciuic.supervisor.adapters.readers.tail import Tail, by_turns
from ciuic.supervisor.core.model.observation import LogLine
from ciuic.supervisor.diagnose.catalogue import Tier, load
from ciuic.supervisor.diagnose.findings import Event
from ciuic.supervisor.diagnose.live import the_gate
from ciuic.supervisor.diagnose.scan import Scanner
from ciuic.system.masking import masker, strip_escapes

if TYPE_CHECKING:
    from ciuic.supervisor.adapters.watcher import Watched, Watcher

FILES_AT_ONCE = 256
BYTES_AT_ONCE = 4 * 1024 * 1024
BYTES_OF_ONE = 1024 * 1024
LINES_AT_ONCE = 2000  # parsed ones: a flood of warnings must not delay the handling of a crash
_SLICE = 32 * 1024
_ANYHOW_S = 30.0  # events may be lost: look without one so often
_OUTLIVED_S = 5.0  # ranks may still move for a moment after a fatal error
_MOST_LINES = 8
_NO_LINE = frozenset({Tier.NOISE, Tier.SUCCESS, Tier.EXIT})


@dataclass(kw_only=True)
class _Log:
    """One followed log and its scanner. Nothing more is read until `unscanned` is empty."""

    tail: Tail
    scanner: Scanner
    unscanned: bytes = b""
    # line and entry → the generation and the time at which it was read
    came: dict[tuple[int, str], tuple[int, float]] = field(default_factory=dict)

    def behind(self) -> bool:
        return bool(self.unscanned) or self.tail.changed()

    def scan(self, most: int, generation: int, now: float) -> int:
        """Scan what was read until about `most` lines are parsed. Returns how many were."""
        before = self.scanner.parsed
        while self.unscanned and self.scanner.parsed - before < most:
            end = self.unscanned.find(b"\n", _SLICE) + 1 or len(self.unscanned)
            self.scanner.take(self.unscanned[:end])
            self.unscanned = self.unscanned[end:]
        keys = ((event.line, event.entry.name) for event in self.scanner.events)
        self.came = {key: self.came.get(key, (generation, now)) for key in keys}
        return self.scanner.parsed - before


class LogReader:
    """Follows the logs of the newest attempt. Each poll reads a bounded number of files and bytes."""

    def __init__(self, watcher: "Watcher") -> None:
        self._watcher = watcher
        self._place: Path | None = None
        self._watched: Watched | None = None
        self._logs: dict[Path, _Log] = {}
        self._waiting: list[Path] = []
        self._looked_at = 0.0
        self._moved_at = -math.inf
        secrets = masker(os.environ)
        self._mask: Callable[[str], str] = lambda text: secrets(strip_escapes(text))

    @property
    def bytes_read(self) -> int:
        return sum(log.tail.bytes_read for log in self._logs.values())

    def poll(
        self, place: AttemptDir, generation: int, now: float, idle_s: float = math.inf
    ) -> tuple[LogLine, ...]:
        """The first lines that explain a failure of this generation, then the last remarks. `now`: our monotonic clock.

        `idle_s`: every rank has made progress within so many seconds. Lines from well before that ended nothing.

        Raises:
            OSError: the attempt's folders cannot be listed.
        """
        self._turn_to(place)
        self._moved_at = max(self._moved_at, now - idle_s)
        if self._has_news(place, now):
            self._looked_at = now
            self._list(place)
        portion, self._waiting = self._waiting[:FILES_AT_ONCE], self._waiting[FILES_AT_ONCE:]
        grown = [self._logs[path] for path in portion if self._logs[path].behind()]
        if grown:
            self._read(grown, generation, now)
        return self._told(generation)

    def close(self) -> None:
        if self._watched is not None:
            self._watcher.forget(self._watched)
            self._watched = None

    def _turn_to(self, place: AttemptDir) -> None:
        if self._place != place.path:
            self.close()
            self._place, self._logs, self._waiting = place.path, {}, []

    def _has_news(self, place: AttemptDir, now: float) -> bool:
        if self._waiting:
            return False  # the round that was begun goes on
        if self._watched is None and place.logs.is_dir():
            self._watched = self._watcher.watch(place.logs)
        return self._watched is None or self._watched.changed() or now - self._looked_at >= _ANYHOW_S

    def _list(self, place: AttemptDir) -> None:
        for path in _logs_of(place):
            if path not in self._logs:
                scanner = Scanner(
                    str(path), len(self._logs), load(), the_gate(), keep_tail=False, mask=self._mask
                )
                self._logs[path] = _Log(tail=Tail(path), scanner=scanner)
        self._waiting = list(self._logs)

    def _read(self, grown: list[_Log], generation: int, now: float) -> None:
        by_tail = {log.tail: log for log in grown if not log.unscanned}
        for tail, data in by_turns(by_tail, BYTES_AT_ONCE, BYTES_OF_ONE):
            by_tail[tail].unscanned = data
        left, served = LINES_AT_ONCE, 0
        while served < len(grown) and left > 0:
            left -= grown[served].scan(left, generation, now)
            served += 1
        self._waiting += [log.tail.path for log in (*grown[served:], *grown[:served]) if log.behind()]

    def _told(self, generation: int) -> tuple[LogLine, ...]:
        events = [
            event
            for log in self._logs.values()
            for event in log.scanner.events
            if event.entry.tier not in _NO_LINE
            and event.generation in {0, generation}
            and (came := log.came.get((event.line, event.entry.name)))
            and came[0] == generation
            and came[1] + _OUTLIVED_S > self._moved_at
        ]
        hard = [event for event in events if not event.soft and event.entry.tier is not Tier.HINT]
        remarks = [event for event in events if event.soft or event.entry.tier is Tier.HINT]
        return tuple(_line(event) for event in (*hard[:_MOST_LINES], *remarks[-_MOST_LINES // 2 :]))


def _logs_of(place: AttemptDir) -> Iterator[Path]:
    for folder, endings in ((place.submission, (".out", ".err")), (place.logs, (".log",))):
        if folder.is_dir():
            with os.scandir(folder) as entries:
                names = sorted(
                    item.name for item in entries if item.name.endswith(endings) and item.is_file()
                )
            yield from (folder / name for name in names)


def _line(event: Event) -> LogLine:
    return LogLine(
        entry=event.entry.name,
        node=event.node,
        rank=event.rank if event.rank is not None else event.task,
        remark=event.soft or event.entry.tier is Tier.HINT,
        text=event.text[:300],
    )
