"""Data classes for the results of a log scan."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ciuic.states import Cause
from ciuic.supervisor.diagnose.catalogue import Entry, Tier
from ciuic.supervisor.diagnose.timestamps import Stamp

# Events this close are one incident: in seconds where lines have times, else in lines.
MOMENT_S = 60.0
MOMENT_LINES = 200
# Causes that a single training step disproves.
AT_THE_START = frozenset({Cause.LAUNCH, Cause.IMPORT, Cause.CONFIG})


@dataclass(frozen=True, kw_only=True)
class Event:
    """One place in a log where an entry of the catalogue matched.

    `task` is a Slurm task, which is a rank only where srun starts the ranks itself. `soft`: its own level or
    words say that the program went on. `step` is how far the count of training steps was in this file, `patience`
    how many more prove that it was not the end.
    `code` is an exit code, negative for a signal. Of a collective that timed out: `work` is its number or that of
    the last one that the rank began, `waited` the number that it waits for, `peers` the process group it counts in.
    `raised`: it is the exception of a traceback, whose header is in line `begins`; `uncaught`: nothing handled it.
    `attempt` counts the restarts before it in this file, `steps_after` the training steps after it.
    `frames`: the lines above an exception that has no signature; they are not masked and never shown.
    `above`: the unmasked output before a report of an exit that gives no reason.
    """

    entry: Entry
    file: int
    line: int
    text: str
    rank: int | None = None
    task: int | None = None
    local: int | None = None
    node: str = ""
    generation: int = 0
    stamp: Stamp | None = None
    soft: bool = False
    fallback: bool = False
    first: bool = False
    code: int | None = None
    work: int | None = None
    waited: int | None = None
    peers: str = ""
    step: int = 0
    patience: int = 0
    raised: bool = False
    begins: int = 0
    uncaught: bool = False
    attempt: int = 0
    steps_after: int = 0
    frames: str = field(default="", compare=False, repr=False)
    above: bytes = field(default=b"", compare=False, repr=False)

    @property
    def hard(self) -> bool:
        """Whether it reports a failure by itself."""
        return not self.soft and self.entry.tier not in {Tier.HINT, Tier.SUCCESS}

    @property
    def fatal(self) -> bool:
        """Whether a process is known to have ended here. Any other error may have been logged and handled."""
        ended = self.uncaught or self.code is not None or self.entry.proof
        return self.hard and (ended or self.entry.tier is Tier.OUTSIDE or self.entry.cause is Cause.SIGNAL)

    @property
    def place(self) -> tuple[int, int]:
        return (self.file, self.line)


@dataclass(frozen=True, kw_only=True)
class FileScan:
    """One log, read to its end.

    `attempt`, `certain_attempt`, `restarted` and `last_start` are those of `Attempts`. `last_step` is the time of the
    last training step, `complete` whether that was step N of N. `torn`: the file ends in a hole of zero bytes.
    """

    name: str
    lines: int
    events: tuple[Event, ...]
    survived: tuple[Event, ...]
    generation: int
    last: tuple[tuple[int, str], ...]
    nodes: frozenset[str] = frozenset()
    node_of: Mapping[int, str] = field(default_factory=dict)
    world: int = 0
    launcher: bool = False
    attempt: int = 0
    certain_attempt: int = 0
    restarted: bool = False
    last_start: int = 0
    trained: bool = False
    last_step: Stamp | None = None
    complete: bool = False
    torn: bool = False


def seconds_between(first: Stamp | None, second: Stamp | None) -> float | None:
    """How much later the second time is; None where they are not on one clock."""
    return second.seconds - first.seconds if first and second and first.utc == second.utc else None
