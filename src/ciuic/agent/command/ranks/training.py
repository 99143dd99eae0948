"""Follows how far a custom script's training has come, from the ranks' records and else from its output."""

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from ciuic.agent.command.progress.log_lines import LogMark
from ciuic.agent.workers.worker import Watched
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.states import ExitCode, Phase
from ciuic.system.process_tree import Table
from ciuic_hook.shared.programs import PROGRAMS
from ciuic_hook.shared.record import RankRecord

_LONGEST = 1024
_MOST_RANKS = 4
_OUT_OF_TIME = re.compile("|".join(program.budget[1] for program in PROGRAMS if program.budget))


class LoggedTraining:
    """The training as its output shows it."""

    def __init__(self) -> None:
        self.state = TrainingStatus()
        self._stride = 0  # steps between two lines, by which the last line may fall short of the total
        self._first: int | None = None

    def take(self, text: str, mark: LogMark | None) -> None:
        before = self.state
        if (
            mark is not None
            and mark.step is not None
            and (mark.step, mark.total or before.total) != (before.step, before.total)
        ):
            self._advance(mark.step, mark)
        elif mark is not None and mark.finished:
            self.state = replace(before, finished=True)
        elif mark is not None and mark.total > before.total:
            self.state = replace(before, total=mark.total)
        elif _OUT_OF_TIME.search(text[:_LONGEST]):
            self.state = replace(before, out_of_time=True, finished=0 < before.total <= before.step)

    def _advance(self, step: int, mark: LogMark) -> None:
        before = self.state
        total = mark.total or before.total
        self._first = self._first or step
        if step > before.step > 0:
            self._stride = step - before.step
        self.state = TrainingStatus(
            step=step,
            total=total,
            finished=mark.finished or 0 < total < step + max(1, 0 if mark.guessed else self._stride),
            partial=mark.partial if mark.total else before.partial,
            relative=self._first <= max(1, self._stride),
        )


@dataclass(frozen=True, kw_only=True)
class _Seen:
    record: RankRecord | None
    worker: Watched


class TrainingWatch:
    """The training status of this node's ranks in one generation. Trainings are identified by their total."""

    def __init__(self, logged: LoggedTraining) -> None:
        self._logged = logged
        self._newest: dict[int, _Seen] = {}  # by rank
        self._by_total: dict[int, dict[int, _Seen]] = {}
        self._world_size = 0

    def take(self, ranks: Iterable[tuple[Watched, RankRecord | None]]) -> None:
        """`ranks`: the oldest first."""
        for worker, record in ranks:
            seen = self._newest[worker.rank] = _Seen(record=record, worker=worker)
            if record is not None and record.confirmed:
                self._world_size = max(self._world_size, record.world_size)
            if record is not None and record.total:
                for others in self._by_total.values():  # it replaces its process's last one, or a failed one
                    last = others[worker.rank].worker if worker.rank in others else None
                    if last is worker or (last and last.exit and last.exit.code):
                        del others[worker.rank]
                self._by_total.setdefault(record.total, {})[worker.rank] = seen

    @property
    def has_total(self) -> bool:
        return bool(self._by_total)

    def state(
        self, running: Sequence[tuple[Watched, RankRecord | None]], *, count: bool = False
    ) -> TrainingStatus:
        """`running`: the ranks that train, or may. `count`: with the steps that the hook has counted."""
        records = [record for _, record in running if record is not None]
        first = self._newest[min(self._newest)].record if count and self._newest else None
        return replace(
            self._progress(),
            counted=first.counted if first else 0,
            loss=first.loss if first and math.isfinite(first.loss or 0) else None,
            ranks=len(self._newest),
            world_size=self._world_size,
            exited=tuple(sorted(rank for rank, seen in self._newest.items() if _left_midway(seen)))[
                :_MOST_RANKS
            ],
            stepping=bool(running) and sum(record.stepped for record in records) == len(running),
            waiting=sum(bool(record.waits) for record in records),
            awaited=tuple(record.rank for record in records if not record.waits)[:_MOST_RANKS],
            in_collective=any(record.waits == "collective" for record in records),
        )

    def _progress(self) -> TrainingStatus:
        """The training that is least complete."""
        found = [_of_ranks(total, ranks.values()) for total, ranks in self._by_total.items() if ranks]
        if found:
            return min(reversed(found), key=lambda item: item.finished)
        logged = self._logged.state
        counted = max((seen.worker.reading.step for seen in self._newest.values()), default=0)
        return logged if logged.total or not counted else replace(logged, step=counted, relative=False)


class RemoteWork:
    """Detects a command that leaves its work to ssh, whose processes belong to no step of the job."""

    def __init__(self, now: float) -> None:
        self.in_script = False  # the sbatch script's text says so
        self._began, self._longest_s = now, 0.0
        self._table: Table = {}

    def take(self, table: Table) -> None:
        if table is not self._table:
            ages = (process.age_s for process in table.values() if process.name in {"ssh", "pdsh"})
            self._table, self._longest_s = table, max((self._longest_s, *ages))

    def did_the_work(self, now: float) -> bool:
        return self.in_script or self._longest_s > (now - self._began) / 2


def _of_ranks(total: int, ranks: Iterable[_Seen]) -> TrainingStatus:
    step, records = 0, []
    for seen in ranks:
        step = max(step, seen.worker.reading.step)
        records += [seen.record] if seen.record else []
    finished = step >= total or any(record.finished for record in records)
    return TrainingStatus(step=step, total=total, finished=finished, exact=True)


def _left_midway(seen: _Seen) -> bool:
    record, worker = seen.record, seen.worker
    if worker.exit is None or worker.exit.code != ExitCode.FINISHED or worker.exit.ordered:
        return False
    if record is not None and (record.managed or record.finished):
        return False
    if record is not None and record.total:
        return worker.reading.step < record.total
    return worker.reading.phase.in_step or (
        record is not None and record.confirmed and worker.reading.phase is not Phase.START
    )
