"""Merges the logs of a run's nodes and attempts by timestamp."""

import heapq
import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from ciuic.config import ConfigError, read_resolved
from ciuic.formats import spool
from ciuic.formats.layout import UNFINISHED, RunDir, by_number
from ciuic.messages import Message
from ciuic.slurm.sbatch.job_output import launch_lines
from ciuic.supervisor.adapters.readers.tail import Tail
from ciuic.supervisor.view.labels import number_ranges
from ciuic.supervisor.view.outputs import LogLineOutput
from ciuic.system import files, nfs
from ciuic.system.masking import mask_lines, masker, strip_escapes

VERSION: Final = 1
_LINE = re.compile(r"(\S+Z) g(\d+) r(\S+) \| ")  # as the node agents write it
_LEVEL = re.compile(r"(DEBUG|INFO|WARNING|ERROR|CRITICAL) ")  # as ciuic's trainer begins its own
_FILE = re.compile(r"(?P<node>.+)\.log(\.\d+)?\Z")  # rotated ones have a number
_MOVES_UP = re.compile(r"\x1b\[A$")
_BAR = re.compile(r"%\||it \[")
_AT_ONCE = 16 << 20


class NoSuchLogError(LookupError):
    """The message names what was asked for and what there is."""


@dataclass(frozen=True, kw_only=True)
class Wanted:
    """Which lines. `attempt` 0: the newest, -1: all; `rank` -1: all, the agents' own lines too. `as_json`: one object a line."""

    attempt: int = 0
    node: str = ""
    rank: int = -1
    pattern: re.Pattern[str] | None = None
    as_json: bool = False

    def takes(self, line: str) -> bool:
        """Whether this line is one of them."""
        if self.rank >= 0:
            found = _LINE.match(line)
            if found is None or found[3] != str(self.rank):
                return False
        return self.pattern is None or self.pattern.search(line) is not None


def merged(run: RunDir, wanted: Wanted, tail: int) -> Iterable[str]:
    """Lines as they stand, each with the node's name where there are several.

    Raises:
        NoSuchLogError: there is no such log, or (when all is read) none of that rank.
    """
    found = _paths(run, wanted, rotated=True)
    if not found:
        return _job_output(run, wanted, tail)
    texts = _texts(found, wanted)
    return _of_a_rank(run, wanted, found, deque(texts, maxlen=tail) if tail else texts)


def _job_output(run: RunDir, wanted: Wanted, tail: int) -> list[str]:
    """Where no agent came, the end of the job's own output tells why.

    Raises:
        NoSuchLogError: there is none either.
    """
    mask, found = masker(os.environ), []
    for number in _attempts(run, wanted) if not wanted.node and wanted.rank < 0 else ():
        place = run.attempt(number)
        lines = mask_lines([strip_escapes(line) for line in launch_lines(place)], mask)
        found += [(place.submission / "job.log", f"{line}\n") for line in lines]
    if not found:
        raise NoSuchLogError(_nothing(run, wanted))
    return [_shown(path, text, wanted, named=False) for path, text in found if wanted.takes(text)][-tail:]


def _of_a_rank(
    run: RunDir, wanted: Wanted, found: list[tuple[int, list[Path]]], texts: Iterable[str]
) -> Iterator[str]:
    """The lines; and when there are none because no such rank ever wrote, that."""
    silent = True
    for text in texts:
        silent = False
        yield text
    if silent and wanted.rank >= 0:
        ranks = _ranks(found)
        if wanted.rank not in ranks and wanted.rank >= _world(run):
            attempts = number_ranges(number for number, _ in found)
            there = number_ranges(ranks) or Message("logs.none")
            raise NoSuchLogError(
                Message(
                    "logs.no_rank",
                    run=run.run_id,
                    rank=wanted.rank,
                    attempts=attempts,
                    count=len(found),
                    ranks=there,
                )
            )


def _nothing(run: RunDir, wanted: Wanted) -> str:
    """What was asked for that is not there, and what is."""
    there = number_ranges(
        number for number, _ in _paths(run, replace(wanted, attempt=-1, node=""), rotated=True)
    )
    nodes = sorted({_node(path) for _, paths in _paths(run, replace(wanted, node="")) for path in paths})
    scope = Message("logs.attempt", attempt=wanted.attempt) if wanted.attempt > 0 else Message("logs.run")
    if wanted.node and nodes:
        return Message("logs.no_node", run=run.run_id, scope=scope, node=wanted.node, nodes=", ".join(nodes))
    if wanted.attempt > 0 and there:
        return Message("logs.no_attempt", run=run.run_id, scope=scope, attempts=there)
    return Message("logs.empty", run=run.run_id, scope=scope)


def _world(run: RunDir) -> int:
    """So many ranks the run has; one of them may have written nothing."""
    try:
        return read_resolved(run.config).job.world_size
    except ConfigError:
        return 0


def _ranks(found: list[tuple[int, list[Path]]]) -> frozenset[int]:
    """Ranks that wrote a line."""
    heads = (_LINE.match(line) for _, paths in found for path in paths for _, _, line in _stamped(path))
    return frozenset(int(head[3]) for head in heads if head and head[3].isdecimal())


def _texts(found: list[tuple[int, list[Path]]], wanted: Wanted) -> Iterator[str]:
    """Attempt after attempt: two never run at once."""
    named = _several(found)
    for _, paths in found:
        lines = heapq.merge(*(_stamped(path) for path in paths), key=lambda item: item[0])
        yield from (_shown(path, text, wanted, named=named) for _, path, text in lines if wanted.takes(text))


def follow(run: RunDir, wanted: Wanted, tail: int, wait: Callable[[], bool]) -> Iterator[str]:
    """The last `tail` lines, and then what comes, of nodes and attempts that come later too; until `wait` says no.

    What is read in one poll is merged by time; a line that reaches this host later follows later.
    """
    oldest = max((number for number, _ in _paths(run, wanted)), default=0) if wanted.attempt == 0 else 0
    logs = _Logs(run, replace(wanted, attempt=wanted.attempt or -1), oldest)
    while True:
        fresh = logs.new()
        named = _several(logs.found)
        yield from [_shown(path, text, wanted, named=named) for path, text in fresh if wanted.takes(text)][
            -tail:
        ]
        tail = 0
        if not wait():
            return


class _Logs:
    """The logs of the attempts from `oldest` on. `found`: those of the last read.

    `delivered`: of a node whose standard output is delivered as it is, only the separate stderr is read.
    """

    def __init__(self, run: RunDir, wanted: Wanted, oldest: int, *, delivered: bool = False) -> None:
        self._delivered = delivered
        self.merged_streams = False  # whether the newest node delivers its stderr too
        self.own: dict[Path, int] | None = None  # the only logs to read, with their attempts
        self.found: list[tuple[int, list[Path]]] = []
        self._run, self._wanted, self._oldest = run, wanted, oldest
        self._places: dict[Path, _Place] = {}

    def new(self) -> list[tuple[Path, str]]:
        """The lines since the last call, merged by time."""
        if self.own is None:
            self.found = [item for item in _paths(self._run, self._wanted) if item[0] >= self._oldest]
        else:
            self.found = [(number, [path]) for path, number in list(self.own.items())[-2:] if path.exists()]
        fresh: list[tuple[str, Path, str]] = []
        for path in (path for _, paths in self.found for path in paths):
            if path not in self._places:
                stream = spool.stream_of(path)
                source = (
                    spool.errors(stream) if self._delivered and nfs.exists(spool.delivered(stream)) else path
                )
                self._places[path], self.merged_streams = _Place(source), not source.exists()
            fresh += self._places[path].new()
        self._oldest = self.found[-2][0] if len(self.found) > 1 else self._oldest
        return [(path, text) for _, path, text in sorted(fresh, key=lambda item: item[0])]


@dataclass(frozen=True, kw_only=True)
class _Written:
    """`merged`: of jobs with one pipe for both streams. `notes`: what was left out of `stderr`."""

    merged: list[str]
    stderr: list[str]
    notes: list[str]


class ProgramOutput:
    """Reads the program's own lines, without stamps or the agents' lines. `tail` limits only the first read."""

    def __init__(self, run: RunDir, attempt: int, tail: int, *, delivered: bool = False) -> None:
        self._run = run
        self._logs, self._tail = _Logs(run, Wanted(attempt=-1), attempt, delivered=delivered), tail

    def only(self, attempt: int, node: str) -> None:
        """Read this node's log from now on, and no other node's."""
        self._logs.own = (self._logs.own or {}) | (
            {self._run.attempt(attempt).log(node): attempt} if node else {}
        )

    def new(self) -> _Written:
        both, errors, notes = [], [], []
        for path, line in self._logs.new():
            if (head := _LINE.match(line)) is None:
                continue
            text = line[head.end() :]
            if head[3] == "-":
                notes += [] if path.suffix == ".log" else [text.rstrip()]
            elif path.suffix == ".log":
                both.append(text)
            else:
                errors.append(text)
        tail, self._tail = self._tail, 0
        return _Written(
            merged=self._without_inner_bars(both[-tail:]),
            stderr=self._without_inner_bars(errors[-tail:]),
            notes=notes,
        )

    def _without_inner_bars(self, lines: list[str]) -> list[str]:
        if not lines:
            return []
        # tqdm draws an inner bar as a line break, the bar and a move up. That break ends no line.
        nested = [_MOVES_UP.search(text) is not None for text in [*lines, self.unfinished()]]
        return [
            text
            for text, inner, outer in zip(lines, nested, nested[1:], strict=False)
            if not inner and not (outer and (not text.strip() or _BAR.search(text)))
        ]

    def unfinished(self) -> str:
        """The present state of a progress bar, on the first node that has one."""
        for _, paths in () if self._logs.merged_streams else self._logs.found[-1:]:
            found = (
                [paths[0].with_suffix(UNFINISHED)]
                if self._logs.own
                else paths[0].parent.glob(f"*{UNFINISHED}")
            )
            for path in sorted(found, key=lambda path: by_number(path.name))[:4]:
                if text := (files.read_bytes(path) or b"").partition(b"\0")[0].decode(errors="ignore"):
                    return text
        return ""


class _Place:
    """How far one log has been read, over rotations."""

    def __init__(self, path: Path) -> None:
        self._tail = Tail(path, whole=True)
        self._stamp = ""

    def new(self) -> Iterator[tuple[str, Path, str]]:
        """Whole lines since the last call."""
        while data := self._tail.read(_AT_ONCE):
            for line in data.split(b"\n")[:-1]:
                text = line.decode(errors="replace") + "\n"
                self._stamp = _stamp(text) or self._stamp
                yield self._stamp, self._tail.path, text


def _attempts(run: RunDir, wanted: Wanted) -> list[int]:
    numbers = sorted(int(path.name) for path in run.attempts.glob("*") if path.name.isdecimal())
    if wanted.attempt > 0:
        return [number for number in numbers if number == wanted.attempt]
    return numbers[-1:] if wanted.attempt == 0 else numbers


def _paths(run: RunDir, wanted: Wanted, *, rotated: bool = False) -> list[tuple[int, list[Path]]]:
    """(attempt, its logs), oldest first; attempts without one are left out."""
    found = []
    for number in _attempts(run, wanted):
        folder = run.attempt(number).logs
        paths = [path for path in sorted(folder.glob("*.log*")) if _FILE.match(path.name) and path.is_file()]
        paths = [
            path
            for path in paths
            if (not wanted.node or _node(path) == wanted.node) and (rotated or path.suffix == ".log")
        ]
        if paths:
            found.append((number, paths))
    return found


def _several(found: list[tuple[int, list[Path]]]) -> bool:
    return any(len({_node(path) for path in paths}) > 1 for _, paths in found)


def _node(path: Path) -> str:
    found = _FILE.match(path.name)
    return found["node"] if found else path.stem


def _stamped(path: Path) -> Iterator[tuple[str, Path, str]]:
    """(time, file, line); a line without a time of its own stays behind the one before it."""
    stamp = ""
    with path.open(encoding="utf-8", errors="replace", newline="\n") as file:
        for line in file:
            stamp = _stamp(line) or stamp
            yield stamp, path, line if line.endswith("\n") else line + "\n"


def _stamp(line: str) -> str:
    first = line.split(" ", 1)[0]
    return first if first[:4].isdigit() and first.endswith("Z") else ""


def _shown(path: Path, text: str, wanted: Wanted, *, named: bool) -> str:
    """The line for people, with its node where there are several; or for programs."""
    if not wanted.as_json:
        return f"{_node(path)}: {text}" if named else text
    head = _LINE.match(text)
    said = text[head.end() if head else 0 :].rstrip("\n")
    level = _LEVEL.match(said)
    value: LogLineOutput = {
        "version": VERSION,
        "time": head[1] if head else None,
        "attempt": int(path.parent.parent.name),
        "generation": int(head[2]) if head else None,
        "node": _node(path),
        "rank": int(head[3]) if head and head[3].isdecimal() else None,
        "level": level[1].lower() if level else None,
        "text": said,
    }
    return json.dumps(value, ensure_ascii=False) + "\n"
