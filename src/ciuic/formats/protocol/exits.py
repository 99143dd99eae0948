"""Exit records: what really ended each worker, written by the agent that reaped it.

Slurm's own exit codes lie (srun reports the victims' SIGTERM rather than the first death), so this is the truth.
"""

import math
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Annotated

from ciuic.formats.decoding import AnyPhase, AnySource, ReadBy, read_record
from ciuic.formats.layout import RunDir
from ciuic.states import Phase, Source
from ciuic.system import files, nfs
from ciuic.system.masking import mask_lines, sanitize

VERSION = 1
KERNEL_OOM = "KernelOutOfMemory"  # `exception_type` of a worker that the kernel killed for want of memory


@dataclass(frozen=True, kw_only=True)
class WorkerExit:
    """One worker's end. `code` as in subprocess (negative: signal); `ended_s` on the agent's monotonic clock.

    `ordered` is true when the agent itself ended it (a new generation, leave): then it explains nothing.
    """

    rank: int
    node: str
    code: int
    ended_s: Annotated[float, ReadBy(lambda value: value if math.isfinite(value) else 0.0)]
    ordered: bool
    step: int
    phase: AnyPhase
    exception_type: str = ""
    exception_text: str = ""
    last_lines: tuple[str, ...] = ()
    source: AnySource = Source.PROGRAM  # of `step` and `phase`
    stand_in: bool = False  # the command that starts the ranks; `rank` is its node's index
    unrequested: bool = False  # it has exited with 75 although its agent had no signal to save
    batch: str = ""  # a `batch.Batch` as JSON
    unnoticed_s: float = 0.0  # it died up to this long before `ended_s`, while its agent did not run

    @property
    def what(self) -> str:
        """`signal 9 (SIGKILL)` or `exit code 1`, for sentences."""
        import signal  # noqa: PLC0415 - only for the name

        if self.code >= 0:
            return f"exit code {self.code}"
        try:
            return signal.Signals(-self.code).name
        except ValueError:
            return f"signal {-self.code}"

    @property
    def summary(self) -> str:
        """One line for the node's log, without what is unknown."""
        who = "the command" if self.stand_in else f"rank {self.rank}"
        if self.ordered:
            return f"{who} ended by order"
        known = self.phase is not Phase.UNKNOWN
        step = f" at step {self.step}" if self.step or known else ""
        return f"{who} ended: {self.what}{step}{f', {self.phase.word}' if known else ''}"

    def masked(self, mask: Callable[[str], str]) -> "WorkerExit":
        """With its texts passed through `mask`."""
        lines = tuple(mask_lines(self.last_lines, mask))
        return replace(self, exception_text=mask(self.exception_text), last_lines=lines)


@dataclass(frozen=True, kw_only=True)
class _Record:
    """The file of one node and generation."""

    workers: tuple[WorkerExit, ...]
    sanitized: bool = False


def write_exits(run: RunDir, attempt: int, generation: int, node: str, exits: tuple[WorkerExit, ...]) -> None:
    """Write (or extend, rewriting whole) the record of one node and generation."""
    path = run.attempt(attempt).exit_record(generation, node)
    nfs.make_directory(path.parent, parents=True)
    rows = [{**asdict(item.masked(sanitize)), "phase": item.phase.word} for item in exits]
    # The mark saves readers from masking the lines of every rank at every poll.
    files.replace_json(path, {"version": VERSION, "workers": rows, "sanitized": True})


def read_exits(run: RunDir, attempt: int, generation: int) -> tuple[WorkerExit, ...]:
    """All exits of a generation that were recorded so far, by node and time of end.

    Raises:
        ValueError: a record is there and cannot be understood.
    """
    found: list[WorkerExit] = []
    nfs.revalidate(run.attempt(attempt).exits)
    for path in sorted(run.attempt(attempt).exits.glob(f"g{generation:04d}-*.json")):
        if record := read_record(_Record, path):
            found += (item if record.sanitized else item.masked(sanitize) for item in record.workers)
    return tuple(sorted(found, key=lambda item: (item.node, item.ended_s)))
