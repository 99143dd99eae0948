"""One log read to its end: which entries of the catalogue matched where, and how far the training went after it.

Reads blocks of whole lines. The gate finds the lines worth a look; only those, and the lines of an open traceback,
are decoded. Bounded in memory: what training has long outlived is forgotten.
"""

import codecs
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from ciuic.states import Cause
from ciuic.supervisor.diagnose.attempts import Attempts
from ciuic.supervisor.diagnose.catalogue import Catalogue, Entry, Match, Tier
from ciuic.supervisor.diagnose.excerpts import above, frames_above, last_lines
from ciuic.supervisor.diagnose.exits import entry_of_exit, exit_code, names_signal_of, number_of, who_ended
from ciuic.supervisor.diagnose.file_names import Place, place_of
from ciuic.supervisor.diagnose.findings import AT_THE_START, Event, FileScan
from ciuic.supervisor.diagnose.lines import LONGEST, Line, clean, parse, pieces, said
from ciuic.supervisor.diagnose.prefilter import Gate
from ciuic.supervisor.diagnose.progress import Progress
from ciuic.supervisor.diagnose.raised import goes_on, identify, is_handled, says_more
from ciuic.supervisor.diagnose.timestamps import find_stamp
from ciuic.supervisor.diagnose.trace import ANNOUNCED, HEADER, Ended, Group, LogPosition, Raised, Tracebacks
from ciuic.system.masking import sanitize

Mask = Callable[[str], str]

OUTLIVED = 3  # so many more steps after a message, and it was not the end
# Of these only steps with a sound loss do.
_OF_NUMBERS = frozenset({Cause.NAN, Cause.LOSS_SCALE, Cause.LOSS_SPIKE})
_MOST_OF_ONE = 60
_FRAMES = 3000
_LONG = 8192
_MOST_DULL = 4096
_HOLE = bytes(16)
_ATTEMPTS_KEPT = 3
_WORLD = re.compile(r"\bnranks (\d+)\b|\bworld[_ ]size[=: ]+(\d+)", re.IGNORECASE)
_INIT = re.compile(r"\brank (\d+) nranks (\d+)")
_PEERS = re.compile(r"\[PG (?:ID \d+ PG GUID )?([^\s\]]+)")
_NEXT = "StopIteration"  # while it is handled, a loop over the data only begins anew
_TRACED = (HEADER, *ANNOUNCED)
_WORDS_ALWAYS = (
    "traceback (most recent call last)",
    "exception in thread",
    "logging error",
    "matching triton",
    "nranks",
    "world_size",
    "world size",
)


def gate_of(catalogue: Catalogue) -> Gate:
    """The gate for these entries and for what the scan itself looks for."""
    return Gate((*catalogue.keys, *_WORDS_ALWAYS))


def scan(
    blocks: Iterable[bytes],
    name: str,
    number: int,
    catalogue: Catalogue,
    gate: Gate,
    *,
    mask: Mask = sanitize,
) -> FileScan:
    """Read one log."""
    scanner = Scanner(name, number, catalogue, gate, mask=mask)
    for block in blocks:
        scanner.take(block)
    return scanner.finish()


def _gives_no_reason(entry: Entry) -> bool:
    return entry.tier is Tier.EXIT or entry.cause is Cause.UNEXPLAINED or entry.name == "traceback-cut-off"


class Scanner:
    """Matches one log against the catalogue, block by block and in order, also while it is being written.

    `keep_tail`: whether the last lines are wanted in the end. `mask` hides the secrets in every text that is kept.
    """

    def __init__(
        self,
        name: str,
        number: int,
        catalogue: Catalogue,
        gate: Gate,
        *,
        keep_tail: bool = True,
        mask: Mask = sanitize,
    ) -> None:
        self._name, self._number = name, number
        self._catalogue, self._gate = catalogue, gate
        self._mask = mask
        self._place: Place = place_of(name)
        self._line = 1
        self._traces = Tracebacks()
        self._progress = Progress()
        self._attempts = Attempts()
        self._events: list[Event] = []
        self._survived: list[Event] = []
        self._counts: Counter[str] = Counter()
        self._chains: dict[Group, Event] = {}
        self._dull: set[bytes] = set()
        self._tail: deque[bytes] = deque(maxlen=2 if keep_tail else 0)
        self._nodes: set[str] = set()
        self._node_of: dict[int, str] = {}
        self._above_header = (0, b"")  # of the latest traceback
        self._forgot_at = 0
        self._world = 0
        self._launcher = False
        self.parsed = 0  # lines that were parsed and matched, which is nearly all the work

    def take(self, block: bytes) -> None:
        """One block of whole lines."""
        block = block.replace(codecs.BOM_UTF8, b"")  # each program that writes into a log may add one
        lower = b"\n" + block.lower()
        places = self._gate.places(lower)
        at = counted = steps_to = 0
        while at < len(block):
            start = at
            if not self._traces:
                hit = places.next(at)
                if hit < 0:
                    break
                start = block.rfind(b"\n", 0, max(hit - 1, 0)) + 1
            end = block.find(b"\n", start)
            end = len(block) if end < 0 else end
            self._line += block.count(b"\n", counted, start)
            counted = start
            self._count_steps(lower, steps_to, end)  # a progress bar stands before a message on its line
            steps_to = end
            self._whole_line(block, start, end)
            at = end + 1
        self._count_steps(lower, steps_to, len(block))
        self._forget()
        self._line += block.count(b"\n", counted)
        self._tail.append(block[-16384:])

    def _count_steps(self, lower: bytes, start: int, end: int) -> None:
        """Steps matter after an event; before any, only whether this attempt has trained at all."""
        watched, before = bool(self._events or self._traces), self._progress.count
        if watched or not self._attempts.trained:
            self._progress.take(lower, start + 1, end + 1, first_only=not watched)
            self._attempts.trained = self._attempts.trained or self._progress.count > before

    @property
    def _here(self) -> LogPosition:
        return LogPosition(self._line, self._progress.count, self._progress.healthy)

    @property
    def events(self) -> tuple[Event, ...]:
        """What was found so far and training has not outlived."""
        return tuple(self._events)

    def finish(self) -> FileScan:
        """The file has ended."""
        for raised in self._traces.finish():
            self._raised(raised)
        self._forget()
        tail, closing = b"".join(self._tail), Progress()
        closing.take(tail.lower(), 0, len(tail))
        ended = not self._tail or self._tail[-1].endswith(b"\n")
        return FileScan(
            name=self._name,
            lines=self._line - 1 if ended else self._line,
            events=tuple(replace(event, steps_after=self._steps_after(event)) for event in self._events),
            survived=tuple(self._survived),
            generation=self._progress.generation,
            last=last_lines(tail, self._line, self._mask),
            nodes=frozenset(self._nodes),
            node_of=self._node_of,
            world=self._world,
            launcher=self._launcher,
            attempt=self._attempts.number,
            certain_attempt=self._attempts.certain,
            restarted=self._attempts.restarted,
            last_start=self._attempts.last_start,
            trained=self._progress.count > 0,
            last_step=find_stamp(clean(closing.last[:200]).upper()),
            complete=closing.complete,
            torn=tail.rstrip(b"\n").endswith(_HOLE),
        )

    # -- lines -------------------------------------------------------------------------------------------------

    def _whole_line(self, block: bytes, start: int, end: int) -> None:
        first: Line | None = None
        for raw in self._segments(block[start:end]):
            keys = set(self._gate.keys_in(raw.lower()))
            if not (keys or self._traces):
                continue
            shape = raw.translate(None, b"0123456789")
            if shape in self._dull and not self._traces:
                continue
            dull = True
            for piece in pieces(clean(raw)):
                self.parsed += 1
                line = parse(piece[:LONGEST])
                first = first or line
                line = replace(line, stamp=line.stamp or first.stamp, node=line.node or first.node)
                dull = not self._poll(line, keys, block, start) and dull
            if dull and len(self._dull) < _MOST_DULL:
                self._dull.add(shape)

    def _segments(self, raw: bytes) -> Iterator[bytes]:
        """What stands between carriage returns; of a very long line only what lies around the gate's hits."""
        if len(raw) <= _LONG:
            yield from (part for part in raw.split(b"\r") if part.strip())
            return
        if self._traces:
            yield raw[:400]
        places = self._gate.places(b"\n" + raw.lower())
        at, seen = 0, 0
        while at < len(raw) and seen < 200 and (hit := places.next(at)) >= 0:
            start = max(raw.rfind(b"\r", 0, hit) + 1, hit - 2000, 0)
            end = raw.find(b"\r", hit)
            end = min(len(raw) if end < 0 else end, hit + 4000)
            yield raw[start:end]
            at, seen = end + 1, seen + 1

    def _poll(self, line: Line, keys: set[str], block: bytes, start: int) -> bool:
        """Whether this line said anything: one of its shape that did not need not be read again."""
        if self._traces or any(words in line.message for words in _TRACED):
            found, taken = self._traces.take(line, self._here)
            for raised in found:
                self._raised(raised)
            if HEADER in line.message:
                self._above_header = (self._line, above(block, start))
            if taken:
                return True
        if self._learn(line):
            return True
        known = keys.intersection(self._catalogue.index)
        match = self._catalogue.match(said(line.message), keys=known)
        if match is not None:
            self._matched(match, line, block, start)
        return match is not None

    def _learn(self, line: Line) -> bool:
        """Who runs where, for a blame that needs a name. Whether there is nothing more to this line."""
        if line.node and "NCCL" in line.text:
            self._nodes.add(line.node)
            if (init := _INIT.search(line.message)) and int(
                init[2]
            ) >= self._world:  # of all ranks, and the newest
                self._node_of[int(init[1])] = line.node
        if world := _WORLD.search(line.message):
            self._world = max(self._world, int(world[1] or world[2]))
        return "NCCL INFO" in line.message and "async fatal" not in line.message

    # -- events ------------------------------------------------------------------------------------------------

    def _matched(self, match: Match, line: Line, block: bytes, start: int) -> None:
        found, entry = match.found, match.entry
        if entry.tier is Tier.NOISE:
            self._launcher = self._launcher or entry.name.startswith("elastic")
            return
        if entry.tier is Tier.START:
            self._started(entry)
            return
        event = self._event(entry, line, self._here, line.message)
        if found.get("code") or found.get("signal"):
            event = self._exit(event, found, block, start)
            if event.entry.tier is Tier.NOISE:
                return
            if self._events and names_signal_of(event, self._events[-1]):
                record = self._events.pop()
                self._counts[record.entry.name] -= 1
                event = replace(event, rank=record.rank, node=record.node)
        if entry.name == "exception-alone":
            event = replace(event, frames=frames_above(above(block, start)))
        elif _gives_no_reason(event.entry):
            event = replace(event, above=above(block, start))
        task, node = found.get("task"), found.get("node")
        event = replace(
            event,
            task=number_of(task),
            rank=number_of(found.get("rank")) if found.get("rank") else event.rank,
            local=number_of(found.get("local")) if found.get("local") else event.local,
            node=node or event.node,
            work=number_of(found.get("work")),
            waited=number_of(found.get("waited")),
            peers=peers[1] if (peers := _PEERS.search(line.message)) else "",
        )
        if node and task is not None and event.task is not None:
            self._node_of[event.task] = node
        if node:
            self._nodes.add(node)
        self._keep(event)

    def _started(self, entry: Entry) -> None:
        """A start-up line. If it begins a new attempt, one step of that ends the earlier attempts' events."""
        for raised in self._traces.settle():
            self._raised(raised)
        if not self._attempts.start(self._line, entry.proof, self._events):
            return
        self._progress.restart()
        oldest = self._attempts.certain - _ATTEMPTS_KEPT
        self._events = [
            replace(event, step=event.step + self._steps_after(event), patience=1)
            for event in self._events
            if event.attempt > oldest
        ]
        self._recount()

    def _exit(self, event: Event, found: Mapping[str, str | None], block: bytes, start: int) -> Event:
        """An exit record: its code says which entry it is; the rows above may say whose it is."""
        code = exit_code(found)
        entry = entry_of_exit(self._catalogue, event.entry, code)
        if event.entry.name.startswith(("elastic", "mpi")):
            self._launcher = True
            who = who_ended(clean(block[max(0, start - 700) : start]))
            event = replace(
                event,
                node=event.node or who.host,
                first=who.first,
                stamp=who.when or event.stamp,
                rank=event.rank if who.rank is None else who.rank,
                local=event.local if who.local is None else who.local,
            )
        return replace(event, entry=entry, code=code)

    def _raised(self, raised: Raised) -> None:
        """An exception. A chain of them is one event: the first, unless a later one says more."""
        match = identify(raised, self._catalogue, self._gate)
        other = "python-exception" if raised.text else "traceback-cut-off"
        entry = match.entry if match else self._catalogue.named(other)
        event = self._event(entry, raised.line, raised.at, raised.text or raised.line.message)
        handled = is_handled(raised)
        uncaught = raised.uncaught and not (raised.leads or handled)
        event = replace(
            event,
            fallback=match is None,
            soft=(event.soft and not uncaught) or handled or raised.ended is Ended.NOTHING,
            patience=1 if raised.ended is Ended.THREAD else event.patience,
            raised=True,
            begins=raised.begins,
            uncaught=uncaught,
            frames="" if match else raised.frames[-_FRAMES:],
        )
        if match and match.found.get("rank"):
            event = replace(event, rank=number_of(match.found["rank"]))
        if match and (match.found.get("code") or match.found.get("signal")):
            code = exit_code(match.found)
            entry = entry_of_exit(self._catalogue, entry, code)
            local = number_of(match.found.get("local"))
            event = replace(event, entry=entry, code=code, local=event.local if local is None else local)
        if _gives_no_reason(entry) and self._above_header[0] == raised.begins:
            event = replace(event, above=self._above_header[1])
        if not raised.chained:
            self._chains.pop(raised.line.group, None)
        previous = self._chains.get(raised.line.group)
        if entry.tier is Tier.NOISE or (raised.leads and raised.text == _NEXT):
            return
        if previous is not None and not says_more(event, previous):
            soft = (previous.soft or event.soft) and not uncaught
            event = replace(previous, uncaught=previous.uncaught or uncaught, soft=soft)
        if previous is not None and previous in self._events:
            self._events.remove(previous)
            self._counts[previous.entry.name] -= 1
        self._chains[raised.line.group] = self._keep(event)

    def _event(self, entry: Entry, line: Line, at: LogPosition, text: str) -> Event:
        quiet = line.quiet and not entry.any_level
        told = goes_on(text) and not entry.any_level
        return Event(
            entry=entry,
            file=self._number,
            line=at.line,
            text=text,
            rank=line.rank if line.rank is not None else self._place.rank,
            local=line.local if line.local is not None else self._place.local,
            node=line.node or self._place.kernel_of or (self._place.node if line.own else ""),
            generation=line.generation,
            stamp=line.stamp,
            soft=(quiet or told) and entry.tier not in {Tier.OUTSIDE, Tier.SUCCESS},
            step=at.healthy if entry.cause in _OF_NUMBERS else at.step,
            attempt=self._attempts.number,
            patience=1 if entry.cause in AT_THE_START else OUTLIVED,
        )

    def _keep(self, event: Event) -> Event:
        """Store the event, unless there are enough of its kind. Return it as stored."""
        if self._counts[event.entry.name] >= _MOST_OF_ONE and self._forgot_at != self._progress.count:
            self._forget()
        if event.entry.tier is Tier.SUCCESS:  # only the last of each kind matters
            self._events = [other for other in self._events if other.entry is not event.entry]
        elif self._counts[event.entry.name] >= _MOST_OF_ONE:
            return event
        event = replace(event, text=self._mask(event.text)[:600])
        self._counts[event.entry.name] += 1
        self._events.append(event)
        return event

    def _forget(self) -> None:
        """Events that training outlived leave; a few stay for the explanation."""
        self._forgot_at = self._progress.count
        live = [event for event in self._events if not self._outlived(event)]
        if len(live) != len(self._events):
            gone = [event for event in self._events if self._outlived(event)]
            self._survived = (
                self._survived + [event for event in gone if event.entry.tier is not Tier.SUCCESS]
            )[-20:]
            self._events = live
            self._recount()

    def _recount(self) -> None:
        """A restart gets room for its own events."""
        certain = self._attempts.certain
        self._counts = Counter(event.entry.name for event in self._events if event.attempt >= certain)

    def _outlived(self, event: Event) -> bool:
        later = self._progress.generation > event.generation > 0
        return later or self._steps_after(event) >= event.patience

    def _steps_after(self, event: Event) -> int:
        return (
            self._progress.healthy if event.entry.cause in _OF_NUMBERS else self._progress.count
        ) - event.step
