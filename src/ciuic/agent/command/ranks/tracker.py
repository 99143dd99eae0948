"""Follows the ranks that a launcher or script has started on this node, from their first sign to their exit."""

import contextlib
import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from ciuic.agent.command.ranks.causes import Ending
from ciuic.agent.command.ranks.discovery import Found, program_of
from ciuic.agent.command.ranks.parents import Parent
from ciuic.agent.command.ranks.transcript import RankLines, Transcript
from ciuic.agent.workers.worker import Watched
from ciuic.states import ExitCode, Phase, Source
from ciuic.system.process_tree import Process, current, kill_first_without_memory, read_process
from ciuic_hook.shared.process_role import is_launcher, program
from ciuic_hook.shared.record import RankRecord
from ciuic_hook.shared.training.trials import has_trained, trained_path
from ciuic_hook.shared.warm_protocol import KEEPER
from ciuic_progress import NullPage, ProgressRecord

_LEAST_AGE_S = 1.0  # a younger process may yet register through the hook, or turn out to be a helper
_REMEMBERED_S = 60.0


@dataclass(kw_only=True)
class Rank:
    """`record` is None for a rank found without the hook. It ran until `well_at` at least, and was missed at `gone_at`."""

    worker: Watched
    process: Process
    world_size: int
    seen_at: float
    well_at: float
    record: RankRecord | None = None
    has_launcher: bool = False
    launcher: Process | None = None  # a parent such as torchrun, which always outlives its ranks
    parents: tuple[Parent, ...] = ()  # that may catch its failure
    code: int | None = None
    raised_at: float | None = None
    gone_at: float | None = None

    @property
    def trains(self) -> bool:
        return self.record is not None and (self.record.confirmed or self.record.source is not Source.PROCESS)

    @property
    def managed(self) -> bool:
        """The program restarts it by itself, and says by its own exit whether that has worked."""
        return self.record is not None and self.record.managed


def dead_launcher(ranks: Iterable[Rank]) -> Process | None:
    launchers = {rank.launcher.pid: rank.launcher for rank in ranks if rank.launcher}
    return next((item for item in launchers.values() if not ((found := current(item)) and found.alive)), None)


def source_of(record: RankRecord | None, worker: Watched) -> Source:
    """A program that calls `ciuic_progress` has put its pid in the progress record, with or without the hook."""
    if record is not None and record.source is not Source.PROCESS:
        return record.source
    marked = worker.reading.pid or (record is None and worker.reading.counter)
    return Source.PROGRAM if marked else Source.PROCESS


class RankTracker:
    """The ranks of one generation. `ranks` holds them by pid until their exit is settled, `past` from then on."""

    def __init__(self, transcript: Transcript, directory: Path, node: str) -> None:
        self.ranks: dict[int, Rank] = {}
        self.past: dict[int, Rank] = {}
        self._transcript, self._directory, self._node = transcript, directory, node
        self._finished_at = float("-inf")  # when a training last ended well

    @property
    def running(self) -> list[Rank]:
        return [rank for rank in self.ranks.values() if rank.gone_at is None]

    @property
    def hooked(self) -> bool:
        return any(rank.record is not None for rank in self.ranks.values())

    def take_records(self, records: Iterable[RankRecord], now: float) -> list[Rank]:
        """Follow the hook's records, which replace ranks found without it. Returns the new ranks."""
        by_pid = {record.pid: record for record in records if not self._is_past(record.pid, record.started)}
        for pid, rank in list(self.ranks.items()):
            if rank.record is not None and pid in by_pid:
                rank.record, rank.world_size = by_pid[pid], by_pid[pid].world_size
                rank.worker.rank, rank.worker.local_rank = rank.record.rank, rank.record.local_rank
            elif by_pid if rank.record is None else not rank.trains:  # a wrapper's record is withdrawn
                self.ranks.pop(pid).worker.close()
        new = []
        for pid, record in by_pid.items():
            if pid not in self.ranks:
                process = Process(pid=pid, started=record.started)
                found = Found(
                    process=process,
                    rank=record.rank,
                    local_rank=record.local_rank,
                    world_size=record.world_size,
                )
                new.append(self._add(found, record, Path(record.page), now))
        return new

    def take_found(self, found: Collection[Found], shared: Path | None, now: float) -> list[Rank]:
        """Follow ranks found in /proc. `shared`: the progress record that they inherit. Returns the new ranks."""
        if self.hooked:
            return []
        pids = {item.process.pid for item in found}
        for rank in self.running:
            process = current(rank.process)
            if rank.process.pid not in pids and process is not None and process.alive:
                self.ranks.pop(rank.process.pid).worker.close()  # it has started ranks of its own
        return [
            self._add(item, None, shared, now)
            for item in found
            if item.process.pid not in self.ranks
            and not self._is_past(item.process.pid, item.process.started)
            and item.process.age_s >= _LEAST_AGE_S
        ]

    def watch(self, now: float) -> bool:
        """Read progress records and process states. True if there is news for the heartbeat."""
        news = False
        for rank in self.ranks.values():
            worker = rank.worker
            news |= worker.poll(now)
            worker.source = source_of(rank.record, worker)
            if worker.reading.exception and rank.raised_at is None:
                rank.raised_at = now
            process = current(rank.process)
            if process is None or not process.alive:
                rank.gone_at = now if rank.gone_at is None else rank.gone_at
                if process is not None and (process.status or rank.record is None):
                    rank.code = os.waitstatus_to_exitcode(process.status)
            elif rank.raised_at is None:
                rank.well_at = now
        return news

    def endings(self, codes: Mapping[int, int], signalled: Collection[int]) -> list[Ending]:
        """The ranks that are gone. `codes`: exit codes by pid from other sources."""
        found = []
        for pid, rank in self.ranks.items():
            if rank.gone_at is None:
                continue
            told = (rank.code, codes.get(pid), rank.record.exit_code if rank.record else None)
            told = (ExitCode.FINISHED, None, None) if rank.managed else told
            found.append(
                Ending(
                    pid=pid,
                    at=rank.gone_at if rank.raised_at is None else min(rank.raised_at, rank.gone_at),
                    code=next((code for code in told if code is not None), None),
                    hooked=rank.record is not None,
                    finished=rank.worker.reading.phase is Phase.EXIT,
                    signalled=pid in signalled,
                    auxiliary=not rank.trains and rank.seen_at < self._finished_at,
                )
            )
        return found

    def retire(self, pid: int, code: int, now: float) -> Rank:
        """Stop following a rank whose exit is settled."""
        rank = self.past[pid] = self.ranks.pop(pid)
        if code == ExitCode.FINISHED and rank.trains:
            self._finished_at = now
        return rank

    def forget(self, now: float) -> None:
        """Drop ranks that finished a while ago, with their files: a script may run thousands of steps in turn."""
        for pid, rank in list(self.past.items()):
            ended = rank.worker.exit
            if ended is not None and ended.code == ExitCode.FINISHED and now - ended.ended_s > _REMEMBERED_S:
                self.past.pop(pid).worker.close()
                if rank.record is not None and has_trained(rank.record):
                    with contextlib.suppress(OSError):
                        Path(trained_path(str(self._directory), self._node)).touch()
                name = f"{self._node}-p{pid}"
                for path in (*self._directory.glob(f"{name}.*"), self._directory / name):
                    path.unlink(missing_ok=True)

    def outlived(self, now: float) -> None:
        """The command has exited, which ends the helpers that it left in the background."""
        self._finished_at = now

    def close(self) -> None:
        for rank in (*self.ranks.values(), *self.past.values()):
            rank.worker.close()

    def _is_past(self, pid: int, started: int) -> bool:
        return pid in self.past and self.past[pid].process.started == started

    def _add(self, found: Found, record: RankRecord | None, path: Path | None, now: float) -> Rank:
        pid = found.process.pid
        kill_first_without_memory(pid)  # a task of srun does not descend from the agent
        try:
            page = NullPage() if path is None else ProgressRecord(path)
        except (OSError, ValueError):
            page = NullPage()
        worker = Watched(
            rank=found.rank,
            local_rank=found.local_rank,
            page=page,
            page_path=path or self._directory / f"p{pid}",
            output=RankLines(self._transcript, found.rank),
            reading=page.read(),
            moved_at=now,
            pid=pid,
        )
        worker.source = source_of(record, worker)
        parent = read_process(process.parent) if (process := current(found.process)) else None
        if parent is not None and parent.name == KEEPER:
            parent = read_process(parent.parent)
        self.ranks[pid] = Rank(
            worker=worker,
            process=found.process,
            world_size=found.world_size,
            seen_at=now,
            well_at=now - found.process.age_s,
            record=record,
            has_launcher=parent is not None and program_of(parent).python,
            launcher=replace(parent, name=program(parent.pid))
            if parent and is_launcher(parent.pid)
            else None,
        )
        return self.ranks[pid]
