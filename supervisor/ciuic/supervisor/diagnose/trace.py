"""Python tracebacks put together again from interleaved output: the exception, its message, where it came from. Pure."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import NamedTuple

from ciuic.supervisor.diagnose.lines import Line, level_of

HEADER = "Traceback (most recent call last)"
_CHAIN = ("The above exception was the direct cause", "During handling of the above exception")


class Ended(Enum):
    """What an exception ended."""

    PROCESS = "process"
    THREAD = "thread"  # which the process may outlive
    NOTHING = "nothing"  # Python reported it and went on


# Words that stand in the line before a traceback's header.
ANNOUNCED = {
    "Exception ignored in": Ended.NOTHING,
    "--- Logging error ---": Ended.NOTHING,
    "A matching Triton is not available": Ended.NOTHING,
    "Exception in thread": Ended.THREAD,
}
# The last line of a traceback: a class, perhaps with its module, and perhaps a message.
_EXCEPTION = re.compile(
    r"(?P<type>(?:[A-Za-z_]\w*\.)*(?:_?[A-Z]\w*(?:Error|Exception|Interrupt|Exit|Empty|Full|Timeout|TimeoutExpired|Warning"
    r"|Failure|Fault|NotFound|Killed|Stop|StopIteration|Iteration|Abort|Aborted|Overflow|Mismatch)"
    r"|(?<=\.)[A-Z][a-z]+[A-Z]\w+|Exception|Error|gaierror|herror|timeout|error|ConfigAttributeError))(?::(?: (?P<text>.*)|$)|\s*$)"
)
# Behind a frame also a class of one's own: two humps, or a module before it.
_OWN_EXCEPTION = re.compile(r"(?:[a-z_]\w*\.)+[A-Z]\w*(?:: .*|\s*$)|[A-Z][a-z]+[A-Z][A-Za-z]+(?:: .*|\s*$)")
# Our agent's word that a process is gone: it will not write the rest of its traceback.
_ENDED = re.compile(r"rank (\d+) ended(?:: | by order)")
_FRAME = re.compile(r"\s|File \"|[│╭╰┃┏┗]|\[Previous line repeated|\^+$|~+\^*$|$")
_CALL = re.compile(r'\s*File "[^"]+", line \d+, in ')
# A traceback begins at the frame that caught the exception. These are the outermost frames of a process.
_OUTERMOST = re.compile(
    r", in (?:<module>|_run_module_as_main|_bootstrap|_wrap|main|process_job)$|errors/__init__"
)
_BY_EXCEPTHOOK = re.compile(r"\[rank\d+\]: Traceback")  # torch.distributed adds this prefix
_AGE = 400
_DRAWN = " │╭─┃┏━"  # a frame around a traceback is no head
_IN_A_TABLE = "  traceback : "  # torchrun's, where the program records its errors: on this line alone
_OF_A_WORKER = "Original "  # a DataLoader's, likewise
_LONGEST_HEAD = 160
_MOST_HEADS = 64
_MOST_OPEN = 1024
_MESSAGE_LINES = 14
_FOREIGN = re.compile(
    r"(?i:step|epoch|iter|train)\b|srun: |slurmstepd|\[rank\d|\[?[IWEF]\d{3,4} \d\d:|\w+:\d+:\d+ \[\d+\] NCCL|={20,}|-{20,}"
    r"|Fatal Python error|Extension modules: |Job ID: |wandb: |error: \*\*\* "
    r"|\{['\"](?:loss|train_|eval_)|\s*\d+%\|"
)


class LogPosition(NamedTuple):
    """A place in a log: the number of the line, and how many training steps (with a sound loss) were counted before it."""

    line: int
    step: int
    healthy: int


_NOWHERE = LogPosition(0, 0, 0)
Group = tuple[int | None, int | None, str, str]
# Times in what stands before a line: they change from line to line, all else there tells processes apart.
_TIME = re.compile(
    r"(?:(?:\d{4}[-/])?\d\d[-/]\d\d[T ]?|[A-Z][a-z]{2} +\d{1,2}(?= )|\d\d:\d\d:\d\d(?:[.,]\d+)?)"
)


@dataclass(frozen=True, kw_only=True)
class Raised:
    """An exception as printed; `text` is empty where the log ends before it.

    `chained`: another one before it in the same traceback led to it. `leads`: it led to another one itself.
    `uncaught`: it reached the outermost frame of its process. `begins`: the line of the traceback's header.
    """

    text: str
    frames: str
    at: LogPosition
    line: Line
    chained: bool
    ended: Ended
    leads: bool = False
    uncaught: bool = False
    begins: int = 0


@dataclass(kw_only=True)
class _Open:
    """A traceback being read, of one process."""

    chained: bool = False
    age: int = 0
    headers: int = 1
    frames: list[str] = field(default_factory=list)
    words: list[str] = field(default_factory=list)
    at: LogPosition = _NOWHERE
    line: Line | None = None
    header: Line | None = None
    strays: int = 0  # lines of the same process that were no part of it
    waits: bool = False  # between two exceptions of a chain
    ended: Ended = Ended.PROCESS
    uncaught: bool | None = None  # the first frame tells
    begins: int = 0

    def cut_off(self) -> bool:
        """Whether the log ends in the middle of it, or it ended a process and its exception cannot be made out."""
        unfinished = self.header is not None and self.line is None and bool(self.frames)
        return unfinished and (not self.strays or bool(self.uncaught))

    def raised(self) -> Raised | None:
        if self.line is None:
            return None
        return Raised(
            text="\n".join(self.words),
            frames="\n".join(self.frames[-40:]),
            at=self.at,
            line=self.line,
            chained=self.chained,
            ended=self.ended,
            uncaught=self.ended is Ended.PROCESS and self.uncaught is not False,
            begins=self.begins,
        )


def _raised(traces: Iterable[_Open | None]) -> list[Raised]:
    return [raised for trace in traces if trace and (raised := trace.raised())]


class Tracebacks:
    """Reassembles tracebacks from interleaved lines into exceptions. At most one is open for each `Group`."""

    def __init__(self) -> None:
        self._open: dict[Group, _Open] = {}
        self._announced: dict[Group, Ended] = {}
        self._heads: dict[str, re.Pattern[str]] = {}

    def __bool__(self) -> bool:
        return bool(self._open or self._announced)

    def take(self, line: Line, at: LogPosition) -> tuple[list[Raised], bool]:
        """Exceptions that are complete now, and whether this line was part of a traceback (and of nothing else)."""
        line = self._without_head(line)
        announced = self._announced.pop(line.group, Ended.PROCESS)
        if HEADER in line.message:
            return [*self._make_room(), *self._begin(line, at, announced)], True
        if ended := next((ended for words, ended in ANNOUNCED.items() if words in line.message), None):
            self._announced[line.group] = ended
            return self._close(line), True
        gone = self._gone(line)
        trace = self._open.get(line.group)
        return (gone, False) if gone or trace is None else self._goes_on(trace, line, at)

    def _without_head(self, line: Line) -> Line:
        """The line as its process wrote it. What stands before a traceback's header stands before all its lines."""
        words = next((words for words in (HEADER, *ANNOUNCED) if words in line.message), None)
        before = line.message.partition(words)[0] if words else ""
        before = before.removesuffix(_IN_A_TABLE).removesuffix(_OF_A_WORKER)
        if before.strip(_DRAWN) and len(before) < _LONGEST_HEAD and len(self._heads) < _MOST_HEADS:
            parts = (re.escape(part) for part in _TIME.split(before))
            self._heads.setdefault(_TIME.sub("", before), re.compile(_TIME.pattern.join(parts)))
        for head, pattern in self._heads.items():
            if found := pattern.match(line.message):
                rest = line.message[found.end() :]
                return replace(line, message=rest, head=head, level=level_of(rest[:160]))
        return line

    def _goes_on(self, trace: _Open, line: Line, at: LogPosition) -> tuple[list[Raised], bool]:
        trace.age += 1
        if trace.age > _AGE:
            return self._close(line), False
        if any(words in line.message for words in _CHAIN):
            return self._chain(line), True
        if trace.waits:
            if line.message.strip():
                del self._open[line.group]
            return [], not line.message.strip()
        return self._inside(trace, line, at) if trace.line is None else self._after(trace, line, at)

    def finish(self) -> list[Raised]:
        """The file has ended."""
        for trace in self._open.values():
            if trace.cut_off():
                trace.line = trace.header
        found = _raised(self._open.values())
        self._open.clear()
        return found

    def settle(self) -> list[Raised]:
        """Close the tracebacks that have their exception and wait only for more lines of its message."""
        return _raised(self._open.pop(group) for group, trace in list(self._open.items()) if trace.line)

    def _make_room(self) -> list[Raised]:
        """Close the oldest traceback when too many are open."""
        return _raised([self._open.pop(next(iter(self._open)))]) if len(self._open) >= _MOST_OPEN else []

    def _begin(self, line: Line, at: LogPosition, ended: Ended) -> list[Raised]:
        before = self._open.get(line.group)
        if before is not None and before.line is None and not before.waits:
            before.headers += (
                1  # two processes write without a prefix: their exceptions come one after the other
            )
            return []
        found = before.raised() if before is not None else None
        inner = before is not None and (before.waits or "Caught " in "".join(before.words[:1]))
        trace = _Open(chained=inner, header=line, at=at, ended=ended, begins=at.line)
        if before is not None and inner:
            trace.begins, trace.ended = before.begins, before.ended
        if (before is not None and inner and before.uncaught) or _BY_EXCEPTHOOK.search(line.text):
            trace.uncaught = True
        self._open[line.group] = trace
        return [] if found is None or "Caught " in found.text[:300] else [found]

    def _chain(self, line: Line) -> list[Raised]:
        trace = self._open[line.group]
        found = trace.raised()
        self._open[line.group] = _Open(waits=True, begins=trace.begins, ended=trace.ended)
        return [] if found is None else [replace(found, leads=True)]

    def _gone(self, line: Line) -> list[Raised]:
        """Where a process has ended, its traceback has too."""
        if (ended := _ENDED.match(line.message)) is None:
            return []
        return _raised(self._open.pop(group) for group in list(self._open) if group[0] == int(ended[1]))

    def _close(self, line: Line) -> list[Raised]:
        return _raised([self._open.pop(line.group, None)])

    def _inside(self, trace: _Open, line: Line, at: LogPosition) -> tuple[list[Raised], bool]:
        message = line.message
        bare = message.strip("│┃ ")
        if (match := _EXCEPTION.match(message)) is not None or (
            trace.frames
            and "File " in trace.frames[0]
            and (match := _EXCEPTION.match(bare) or _OWN_EXCEPTION.match(message)) is not None
        ):
            trace.words = [match.group(0).rstrip()]
            trace.line, trace.at, trace.age = line, at, _AGE - 40
            return [], True
        if _FRAME.match(message):
            if trace.uncaught is None and _CALL.match(message):
                trace.uncaught = _OUTERMOST.search(message) is not None
            if len(trace.frames) >= 200:
                del trace.frames[1:100]
            trace.frames.append(message.strip())
            return [], True
        trace.strays += 1
        return [], False

    def _after(self, trace: _Open, line: Line, at: LogPosition) -> tuple[list[Raised], bool]:
        """Further lines of the message, until something else begins."""
        message = line.message
        if trace.headers > 1 and _EXCEPTION.match(message):
            found = self._close(line)
            self._open[line.group] = second = _Open(headers=trace.headers - 1, begins=trace.begins)
            more, taken = self._inside(second, line, at)
            return found + more, taken
        if trace.headers == 1 and _CALL.match(message):  # Ray quotes a remote traceback without its header
            found = self._close(line)
            self._open[line.group] = _Open(
                chained=True,
                frames=[message.strip()],
                ended=trace.ended,
                uncaught=trace.uncaught,
                begins=trace.begins,
            )
            return found, True
        new_record = not line.own and ((line.stamp is not None and not line.head) or bool(line.level))
        if len(trace.words) > _MESSAGE_LINES or _FOREIGN.match(line.message) or new_record:
            return self._close(line), False
        if trace.headers > 1 and message.startswith(" "):
            return [], True
        if message.strip():
            trace.words.append(message.strip()[:1000])
        return [], False
