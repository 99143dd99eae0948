"""One worker as its agent sees it: progress record, output and exit."""

import math
import os
import signal
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from ciuic.agent.containment import contained
from ciuic.agent.workers.activity import Activity, ActivityMeter
from ciuic.agent.workers.output import WorkerOutput
from ciuic.agent.workers.rank_times import RankTimes, Totals, read_totals
from ciuic.formats.protocol.batch import read_batch
from ciuic.formats.protocol.capabilities import words_of
from ciuic.formats.protocol.exits import KERNEL_OOM, WorkerExit
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import Phase, Source
from ciuic.system.process_tree import catches, read_process
from ciuic_progress import PageReading, ProgressRecord

_PATIENCE_S = 30.0  # for a program that is starting and will catch SIGUSR1 soon
_TRACED_S = 10.0  # longer than a stack dump pauses a process


@dataclass(frozen=True, kw_only=True)
class Logged:
    """The newest step and loss in the output, and when they last changed. `finished`: no further step will follow."""

    step: int
    loss: float
    at: float
    finished: bool = False
    non_finite: bool = False
    loss_step: int = 0


@dataclass(frozen=True)
class Position:
    """Step and loss from the best source that has them. `loss` is also NaN while it is unknown.

    `loss_step`: as in `PageReading`.
    """

    source: Source
    step: int
    loss: float
    non_finite: bool = False
    loss_step: int = 0


class Output(Protocol):
    @property
    def last_lines(self) -> tuple[str, ...]: ...

    def drain(self) -> None: ...

    def close(self) -> None: ...


@dataclass(kw_only=True)
class Watched:
    """A process in the heartbeat: a worker that the agent started, or a rank that a launcher did.

    `moved_at`: when its counter moved last; `ended_at`: when we heard of its end. Both on our clock.
    """

    rank: int
    local_rank: int
    page: ProgressRecord
    page_path: Path
    output: Output
    reading: PageReading
    moved_at: float
    stepped: bool = False  # the first step of the generation is done: from here on waits are the usual ones
    usual: dict[str, float] = field(default_factory=dict)  # phase → longest wait in it that ended well
    was_stopped: bool = False  # for more than a moment during the current wait, which is then not learned
    effort: ActivityMeter = field(default_factory=ActivityMeter)
    times: RankTimes = field(default_factory=RankTimes)
    reported: Totals = field(default_factory=dict)  # from its own reports, for lack of a stopwatch
    first_reported: Totals = field(default_factory=dict)
    pid: int = 0
    exit: WorkerExit | None = None
    ended_at: float = 0.0
    source: Source = Source.PROGRAM  # of its progress record
    logged: Logged | None = None
    stand_in: bool = False
    inner: int = 0  # the program's pid, where `pid` is a wrapper around it
    last_inner: int = 0  # the same, kept after it has gone
    read_at: float = math.inf  # when its progress record was last read
    unnoticed_s: float = 0.0  # as in `WorkerExit`

    @property
    def alive(self) -> bool:
        return self.exit is None

    @property
    def process(self) -> int:
        """The pid that does the work."""
        return self.inner or self.pid

    @property
    def position(self) -> Position:
        logged = self.logged
        if logged is None or not logged.step:
            page = self.reading
            non_finite = page.has_loss and not math.isfinite(page.loss)
            return Position(self.source, page.step, page.loss, non_finite, page.loss_step)
        source = self.source if logged.finished else Source.LOG
        return Position(source, logged.step, logged.loss, logged.non_finite, logged.loss_step)

    def reset_after_suspension(self, now: float) -> None:
        """The agent was suspended, so the worker may have made progress that was not seen."""
        self.effort = ActivityMeter()
        self.moved_at = now
        if self.alive and self.pid and not ((found := read_process(self.process)) and found.alive):
            self.unnoticed_s += max(0.0, now - max(self.read_at, self.page.read().marked_at))
            self.read_at = now

    def poll(self, now: float) -> bool:
        """Read the progress record; True if it is news: the first step, a save's end, or another kind of phase."""
        before, self.reading = self.reading, self.page.read()
        if self.reading.marked_at > self.read_at:  # a wrapper may have gone on to its next program
            self.unnoticed_s = 0.0
        stepped, self.read_at = self.stepped, now
        if self.reading.counter != before.counter:
            if self.stepped and not self.was_stopped:
                word = before.phase.word
                self.usual[word] = round(max(self.usual.get(word, 0.0), now - self.moved_at), 3)
            self.stepped = self.stepped or (before.phase.in_step and self.reading.step > before.step)
            self.moved_at, self.was_stopped = now, False
            if self.stepped and self.reading.step > before.step and self.source is Source.PROGRAM:
                self._note_reported(now)
        changed = self.reading.save_error != before.save_error or self.stepped != stepped
        return changed or _kind(self.reading.phase) is not _kind(before.phase)

    def _note_reported(self, now: float) -> None:
        step = self.reading.step
        totals = {**self.reading.spent, "steps": step, "timed": step, "elapsed": now}
        self.first_reported = self.first_reported or totals
        self.reported = {name: value - self.first_reported[name] for name, value in totals.items()}

    def spent(self, *, whole: bool = False) -> tuple[dict[str, float], str]:
        """`spent` and `details` of the heartbeat."""
        if not self.stand_in and (totals := read_totals(self.page_path) or self.reported):
            self.times.add(totals)
        return self.times.means(whole=whole)

    def ended(self, *, code: int, ordered: bool, node: str, now: float, oom: int = 0) -> WorkerExit:
        """Note the end, with everything that the worker left to say. `oom`: the kernel's kills of a moment ago."""
        self.output.drain()
        self.poll(now)
        found = self.reading.exception or {}
        if code == -signal.SIGKILL and oom > 0 and not ordered:
            text = f"the kernel was out of memory and killed {oom} process{'es' if oom > 1 else ''} of {node}"
            text += " (the job's --mem, or the node's memory)" if "SLURM_JOB_ID" in os.environ else ""
            found = {"type": KERNEL_OOM, "text": text}
        self.ended_at = now
        self.exit = WorkerExit(
            rank=self.rank,
            node=node,
            code=code,
            ended_s=now,
            ordered=ordered,
            step=self.position.step,
            phase=self.reading.phase,
            exception_type=found.get("type", ""),
            exception_text=" …\n".join(found[key] for key in ("start", "text") if key in found),
            last_lines=self.output.last_lines,
            source=self.position.source,
            stand_in=self.stand_in,
            batch=read_batch(self.page_path, self.rank) if code and not ordered else "",
            unnoticed_s=round(self.unnoticed_s, 3),
        )
        return self.exit

    def beat(self, now: float) -> WorkerHeartbeat:
        runs = self.exit is None and self.pid
        position = self.position
        moved_at = self.moved_at if self.logged is None else max(self.moved_at, self.logged.at)
        counter = self.reading.counter + (self.logged.step if self.logged else 0)
        doing, spent, details = Activity(), dict[str, float](), ""
        with contained("activity"):
            doing = self.effort.poll(self.process, counter, now) if runs else doing
        with contained("phase times"):
            spent, details = self.spent(whole=not runs)
        self.was_stopped |= doing.os_state == "T" or (doing.stopped_s or 0.0) > _TRACED_S
        return WorkerHeartbeat(
            rank=self.rank,
            local_rank=self.local_rank,
            pid=self.process,
            step=position.step,
            micro_step=self.reading.micro_step,
            phase=self.reading.phase,
            loss=position.loss,
            tokens=self.reading.tokens,
            idle_s=round(now - moved_at, 3),
            exit_code=None if self.exit is None else self.exit.code,
            exit_age_s=0.0 if self.exit is None else round(now - self.ended_at, 3),
            spent=spent,
            details=details,
            save_error=self.reading.save_error,
            source=position.source,
            stand_in=self.stand_in,
            **vars(doing),
        )

    def close(self) -> None:
        self.output.close()
        self.page.close()


@dataclass(kw_only=True)
class Worker(Watched):
    """A process that the agent started, with a pipe of its own."""

    output: WorkerOutput
    save_wanted_at: float = math.nan
    save_sent: bool = False

    def wants_save_signal(self, now: float) -> bool:
        """Whether SIGUSR1 should go out now: once, and not before the program catches it (it would die of it)."""
        if self.save_sent or not self.alive or not self.pid:
            return False
        if math.isnan(self.save_wanted_at):
            self.save_wanted_at = now
        self.save_sent = catches(self.pid, signal.SIGUSR1) or now - self.save_wanted_at > _PATIENCE_S
        return self.save_sent


def new_worker(path: Path, output: WorkerOutput, *, rank: int, local_rank: int, now: float) -> Worker:
    """A worker that is about to start, with a new progress record."""
    page = ProgressRecord.create(path, rank=rank)
    return Worker(
        rank=rank,
        local_rank=local_rank,
        page=page,
        page_path=path,
        output=output,
        reading=page.read(),
        moved_at=now,
    )


def _capabilities(workers: Iterable[Watched]) -> tuple[str, ...]:
    """A launcher, or a wrapper whose program has ended, may have a progress record in which a rank reported."""
    return words_of(
        0 if worker.stand_in or worker.source is Source.PROCESS else worker.reading.capabilities
        for worker in workers
    )


def _kind(phase: Phase) -> Phase:
    return Phase.FORWARD if phase.in_step else phase
