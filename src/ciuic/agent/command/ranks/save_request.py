"""Carries out a request to save for a custom script: signals its ranks, and ends what cannot save."""

import contextlib
import signal
from collections.abc import Collection, Iterable

from ciuic.agent.command.ranks.known import exit_signal
from ciuic.agent.command.ranks.open_files import WriteWatch
from ciuic.agent.command.ranks.save_plan import Saver, plan_save
from ciuic.agent.command.ranks.state import Event
from ciuic.agent.command.ranks.watch import ScriptWatch
from ciuic.agent.command.sbatch.job import BatchJob
from ciuic.agent.workers.worker import Watched
from ciuic.formats.protocol.capabilities import Capability
from ciuic.states import ExitCode, Source
from ciuic.system.process_tree import Process, ancestors, arguments_of, catches, read_process, send

_STARTING_S = 30.0  # a program may take so long to install its handler
_SURVEY_S = 0.5
_QUICK_EXIT_S = 5.0  # so long a launcher is held in advance, which only delays ranks that need its store


class SaveRequest:
    """One generation's request to save. It signals each process at most once.

    `held`: launchers and shells that were stopped. A launcher would answer the first exit with 75 by killing
    the ranks that still save, and a script would go on to its next line.
    """

    def __init__(self, watch: ScriptWatch, batch: BatchJob | None, *, released: bool) -> None:
        """`released`: a recipe's workers are trusted to exit if they catch the signal, and to catch it soon."""
        self.held: set[int] = set()
        self._watch, self._batch, self._released = watch, batch, released
        self._signals, self._files = watch.signals, WriteWatch()
        self._in_advance: list[Process] = []
        self._asked = self._pause = self._grace = self._warned = self._surveyed = self._begun = (
            self._sigterm
        ) = False
        self._by_sigterm: set[int] = set()

    @property
    def hurried(self) -> bool:
        """The first exit must be seen before the launcher sees it. The hook's own saves announce theirs."""
        watch = self._watch
        ranks = (rank for pid, rank in watch.tracker.ranks.items() if pid in self._signals.signalled)
        return not watch.some_rank_exits and any(
            rank.record is None or not rank.record.saves for rank in ranks
        )

    def ask(self, *, pause: bool, grace: bool = False, sigterm: bool = False) -> None:
        """`sigterm`: ciuic has got the signal on which the program would have saved by itself."""
        self._asked, self._pause, self._grace, self._sigterm = True, pause, grace, sigterm

    def writing(self, now: float) -> bool:
        """Whether a process that was not given up on seems to be writing a checkpoint."""
        watch = self._watch
        if not self._begun or watch.state.killed:
            return False
        watch.survey.refresh(now, _SURVEY_S)
        return self._files.writing(watch.survey.table.values(), now)

    def poll(self, now: float) -> None:
        watch, state = self._watch, self._watch.state
        # Ranks may also save and exit with 75 of their own accord.
        if not (self._asked or (watch.launched and state.saved)) or state.outcome is not None or state.killed:
            return
        watch.survey.refresh(now, _SURVEY_S if self._surveyed else 0.0)
        surveyed, self._surveyed = self._surveyed, True  # the next turn knows the ranks in this table
        if not (surveyed or state.saved) or self._left_to_script():
            return
        self._begun = True
        watch.apply(Event.SAVE_BEGUN)
        workers = [worker for worker in watch.workers if worker.alive and not watch.is_gone(worker)]
        savers = {worker.pid: self._saver(worker, now) for worker in workers}
        plan = plan_save(list(savers.values()), failed=state.failed, peer_unsaved=watch.peer_unsaved)
        if not self._asked:
            self._hold_launchers(every=True)
            if not (watch.tracker.ranks or state.failed):
                self._finish(now, ExitCode.SAVED)
            return
        if plan.signal and not self._signals.signalled:
            # A rank with the hook then stops its launcher as it exits, and forgets a preemption's SIGTERM.
            with contextlib.suppress(OSError):
                watch.saving_marker.touch()
        if watch.launched and (plan.signal or self._signals.signalled):
            self._before_exits(plan.signal, now)
        for pid in plan.signal:
            self._signal(pid, now)
        if not state.failed:
            self._signals.deaf.update(
                pid for pid, one in savers.items() if pid and not (one.listens or one.starting)
            )
        if plan.over and not (watch.launched and watch.unsettled) and not self.writing(now):
            self._give_up(now, savers, broken=plan.broken)

    def _signal(self, pid: int, now: float) -> None:
        if (process := read_process(pid)) is not None:
            number = signal.SIGTERM if pid in self._by_sigterm else _exit_signal(pid)
            self._signals.sent(pid, now, exits_with_zero=bool(number))
            send(process, number or signal.SIGUSR1)

    def _before_exits(self, due: Collection[int], now: float) -> None:
        """Keep the launcher from seeing an exit. Ranks that vote on the step need its store."""
        watch = self._watch
        self._hold_launchers(every=watch.some_rank_exits, due=due)
        if not self._signals.signalled:
            ranks = [rank for pid, rank in watch.tracker.ranks.items() if pid in due]
            votes = any(rank.worker.page.read().capabilities & Capability.SAVE_ON_REQUEST for rank in ranks)
            if not watch.some_rank_exits and not votes:
                before = set(self.held)
                self._hold_launchers(every=True, due=due)
                self._in_advance = [watch.survey.table[pid] for pid in self.held - before]
        elif not watch.some_rank_exits and now - min(self._signals.signalled.values()) > _QUICK_EXIT_S:
            while self._in_advance:
                self.held.remove((process := self._in_advance.pop()).pid)
                send(process, signal.SIGCONT)

    def _left_to_script(self) -> bool:
        """Before the time limit, a script whose ranks cannot save gets the signal that it asked Slurm for.

        In a grace time its tasks have had Slurm's SIGTERM, and may be saving in their own way.
        """
        watch = self._watch
        if self._batch is not None and self._asked and not (self._pause or self._begun or self._warned):
            saves = any(rank.record is not None and rank.record.saves for rank in watch.tracker.running)
            saves = saves or any(map(_exit_signal, watch.tracker.ranks))
            deaf = self._grace and not any(catches(pid, signal.SIGUSR1) for pid in watch.tracker.ranks)
            self._warned = not saves and any(
                self._batch.pass_on_warning(one.pid) or deaf for one in watch.commands if one.pid
            )
        watch.apply(Event.LEFT_TO_SCRIPT if self._warned and not self._pause else Event.TAKEN_FROM_SCRIPT)
        return watch.state.script_saves

    def _give_up(self, now: float, savers: Iterable[int], *, broken: bool) -> None:
        """Under a launcher the agent kills the rest when it leaves, because other nodes may still be saving."""
        watch = self._watch
        if not watch.state.failed:
            self._signals.deaf.update(savers)
        if broken or not watch.launched:
            watch.apply(Event.END_REQUIRED)
        if watch.launched and not watch.state.failed:
            watch.survey.refresh(now, 0.0)
            # A program that was signalled without being known as a rank has no exit code to tell.
            unlisted = self._signals.signalled.keys() - watch.tracker.ranks.keys() - watch.tracker.past.keys()
            gone = bool(unlisted) and not unlisted & watch.survey.table.keys()
            self._finish(now, watch.state.code_after_save(broken=broken, unlisted_saved=gone))

    def _finish(self, now: float, code: int) -> None:
        table = self._watch.survey.table
        programs = self._watch.survey.programs
        self._hold(
            table[one.pid] for one in self._watch.commands if one.pid in table and programs[one.pid].shell
        )
        self._watch.finish(code, now)

    def _saver(self, worker: Watched, now: float) -> Saver:
        watch = self._watch
        if not worker.pid:
            return Saver(pid=0, listens=False, starting=True)
        programs = watch.survey.programs
        candidates = (worker.process, worker.pid)
        # A recipe's own wrapper may pass the signal on. Otherwise it would end a shell or a launcher.
        listeners = [
            pid
            for pid in candidates
            if pid in programs
            and not programs[pid].launcher
            and not (watch.launched and programs[pid].shell)
            and (_exit_signal(pid) or catches(pid, signal.SIGUSR1))
        ]
        if self._sigterm and not listeners:
            own = (pid for pid in candidates if pid in programs and not programs[pid].launcher)
            listeners = [pid for pid in own if catches(pid, signal.SIGTERM)]
            self._by_sigterm.update(listeners)
        pid = next(
            (pid for pid in candidates if pid in self._signals.signalled),
            listeners[0] if listeners else worker.pid,
        )
        trusted = self._released and not watch.launched
        source = worker.position.source
        young = (process := read_process(worker.pid)) is not None and process.age_s < _STARTING_S
        stopped = watch.survey.stopped(worker.pid, now, self.held)
        record = watch.record_of(worker)
        promised = trusted or source is Source.PROGRAM or pid in self._signals.exit_saved
        # Without ciuic, a handler of SIGTERM has the platform's whole grace period.
        promised = promised or (self._sigterm and catches(pid, signal.SIGTERM))
        return Saver(
            pid=pid,
            listens=bool(listeners),
            promised=promised or (record is not None and record.saves),
            starting=young and (source is Source.PROGRAM or (trusted and source is Source.PROCESS)),
            stopped_s=stopped[1] if stopped else 0.0,
            signalled_s=now - self._signals.signalled[pid] if pid in self._signals.signalled else None,
        )

    def _hold_launchers(self, *, every: bool, due: Collection[int] = ()) -> None:
        """Shells react at once, so they are held first. A launcher serves the ranks' store until one of them exits."""
        watch = self._watch
        table, programs = watch.survey.table, watch.survey.programs
        ranks = {*watch.tracker.ranks, *self._signals.signalled, *due}
        above = [parent for pid in (*ranks, *watch.tracker.past) for parent in ancestors(table, pid)]
        above += [table[one.pid] for one in watch.commands if one.pid in table]
        above += [process for process in table.values() if programs[process.pid].launcher]
        self._hold(item for item in above if item.pid not in ranks and (every or programs[item.pid].shell))

    def _hold(self, processes: Iterable[Process]) -> None:
        for process in processes:
            if process.pid not in self.held:
                self.held.add(process.pid)
                send(process, signal.SIGSTOP)


def _exit_signal(pid: int) -> int:
    """A known program's own signal for saving, once it catches it; else 0."""
    number = exit_signal(arguments_of(pid))
    return number if number and catches(pid, number) else 0
