"""One generation of a custom script on one node: who its workers are, and what their exits amount to."""

import math
import signal
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.agent.command.ranks.causes import UNSAVED, WELL, Settled, settle, wrapped_code
from ciuic.agent.command.ranks.command_exit import CommandExit, Judgement, peer_codes
from ciuic.agent.command.ranks.discovery import (
    below_launcher,
    find_ranks,
    main_process,
    numbered_twice,
    started_twice,
)
from ciuic.agent.command.ranks.numerics import NumericsTracker, can_go_back
from ciuic.agent.command.ranks.output_progress import EXACT, OutputProgress
from ciuic.agent.command.ranks.parents import Parent
from ciuic.agent.command.ranks.save_plan import SaveSignals
from ciuic.agent.command.ranks.state import (
    AnyEvent,
    Ended,
    Event,
    RankExited,
    ScriptState,
    WorkerExited,
    transition,
)
from ciuic.agent.command.ranks.survey import Survey
from ciuic.agent.command.ranks.tracker import Rank, RankTracker, source_of
from ciuic.agent.command.ranks.training import LoggedTraining, RemoteWork, TrainingWatch
from ciuic.agent.command.ranks.transcript import Transcript
from ciuic.agent.command.sbatch.job import BatchJob
from ciuic.agent.containment import contained
from ciuic.agent.heartbeat import Report
from ciuic.agent.workers.group import WorkerGroup
from ciuic.agent.workers.job_processes import JobProcesses
from ciuic.agent.workers.launch import Launch
from ciuic.agent.workers.worker import Watched, Worker, _capabilities
from ciuic.agent.workers.workload import ProgramStatus
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import Message
from ciuic.states import ExitCode, Source
from ciuic.system.masking import mask_lines
from ciuic.system.process_tree import Process, read_process
from ciuic_hook.shared.record import RankRecord, read_records
from ciuic_hook.shared.saves.ledger import EntryReader, mailbox
from ciuic_hook.shared.training.trials import no_restart_path

_MOST_WORKERS = 32  # the capacity of a heartbeat
_SURVEY_S = 1.0
_HOOKED_SURVEY_S = 3.0  # then it only looks for stopped processes
_EARLY_S, _EARLY_SURVEY_S = 60.0, 0.2  # a second launcher must be found while it still imports torch


class ScriptWatch:
    """Monitors one generation of a custom script on one node. `state` changes only through `apply`.

    `launched`: the command starts the ranks; otherwise each command is one. It never returns to False.
    `awaited`: the ranks that a warm restart has requested, and that have yet to appear.
    """

    def __init__(
        self,
        group: WorkerGroup,
        processes: JobProcesses,
        config: RunConfig,
        launch: Launch,
        batch: BatchJob | None,
        now: float,
    ) -> None:
        self.launched = config.job.launch_mode != "rank"
        self.commands: list[Worker] = []
        self.exits: list[WorkerExit] = []
        self.peers: Mapping[str, Heartbeat] = {}
        self.state, self.signals = ScriptState(), SaveSignals()
        self._refused = False
        self.awaited = 0
        self.input_is_spent: Callable[[], bool] = bool
        self.budget_s = math.inf  # a known program's own
        self.released: list[int] = []  # keepers that are to pass their rank's failure on to its parents
        self.saving_marker = launch.pages / f"{launch.node}-saving"
        self.survey = Survey(lambda: processes.table(group.server, steps=batch is not None))
        self._transcript = Transcript()
        self.tracker = RankTracker(self._transcript, launch.pages, launch.node)
        self._command_exit = CommandExit(self._transcript, self.tracker, batch, launch, config)
        self.numerics, self._config, self._despite_nan = NumericsTracker(), config, False
        self._output = OutputProgress(config.monitor.log_pattern, now, self.numerics)
        self._group, self._launch, self._batch, self._started_at = group, launch, batch, now
        self._environments: dict[int, Mapping[str, str]] = {}  # by local rank, like the next two
        self._records: dict[int, RankRecord] = {}
        self._taken: set[int] = set()
        self._parents: dict[int, tuple[Parent, ...]] = {}  # by the pid of such a record
        self._searched = self.survey.table
        self._furthest = (0, Source.PROCESS)
        self._first_steps: dict[int, set[int]] = {}  # by rank
        self._training = TrainingWatch(self._output.training or LoggedTraining())
        self.remote = RemoteWork(now)
        self.training = TrainingStatus(live=True)

    def add_command(self, worker: Worker, environment: Mapping[str, str]) -> None:
        worker.source, worker.stand_in = Source.PROCESS, self.launched
        for index, pipe in enumerate(worker.output.pipes):
            pipe.on_data = partial(self._output.feed, 2 * worker.local_rank + index)
            pipe.on_line = self._transcript.add
        self.commands.append(worker)
        self._environments[worker.local_rank] = environment

    def apply(self, event: AnyEvent) -> None:
        self.state = transition(self.state, event)

    # -- what the agent reads ----------------------------------------------------------------------------------

    @property
    def workers(self) -> list[Watched]:
        """The heartbeat's workers: real ranks, failed ones included, or else the commands."""
        if not self.launched:
            return list(self.commands)
        failed = [rank for rank in self.tracker.past.values() if rank.worker.exit in self.exits]
        ranks = [*failed, *sorted(self.tracker.ranks.values(), key=lambda rank: not rank.trains)]
        by_number = {rank.worker.rank: rank.worker for rank in reversed(ranks[:_MOST_WORKERS])}
        if by_number and self.state.outcome is None:
            return [by_number[number] for number in sorted(by_number)]
        return list(self.commands)

    @property
    def outlook(self) -> ProgramStatus:
        if not self.launched:
            return ProgramStatus(alive=len(self._group.alive), codes=tuple(item.code for item in self.exits))
        follows = not (self.commands or self.unsettled or self._command_exit.doubtful)
        return self.state.outlook(
            ranks=len(self.tracker.running), commands=len(self._group.alive), follows=follows
        )

    @property
    def unsettled(self) -> bool:
        """Whether a rank is gone and its exit not yet judged."""
        return len(self.tracker.running) < len(self.tracker.ranks)

    @property
    def some_rank_exits(self) -> bool:
        leaving = any(
            rank.record and rank.record.exit_code is not None for rank in self.tracker.ranks.values()
        )
        return leaving or self.unsettled or self.state.saved

    @property
    def peer_unsaved(self) -> bool:
        return any(code not in WELL for code in peer_codes(self.peers, stand_ins=True))

    def is_gone(self, worker: Watched) -> bool:
        return worker.pid in self.tracker.ranks and self.tracker.ranks[worker.pid].gone_at is not None

    def record_of(self, worker: Watched) -> RankRecord | None:
        rank = self.tracker.ranks.get(worker.pid)
        return rank.record if rank else None if self.launched else self._records.get(worker.local_rank)

    def report(self, now: float, held: Collection[int]) -> Report:
        own = next((item for item in self.exits if item.stand_in and item.node == self._launch.node), None)
        beats = []
        for worker in self.workers:
            beat = worker.beat(now)
            if worker.stand_in:  # its exit counts only once it has been judged
                age = round(now - own.ended_s, 3) if own else 0.0
                beat = replace(beat, exit_code=own.code if own else None, exit_age_s=age)
            beats.append(self.survey.complete(beat, worker.pid, now, held))
        written_at = max(self._output.written_at, (self._batch.output_at or 0.0) if self._batch else 0.0)
        return Report(
            workers=tuple(beats),
            launched=self.launched,
            world_size=max((rank.world_size for rank in self.tracker.ranks.values()), default=0),
            output_idle_s=round(now - written_at, 3) if self.commands else None,
            non_finite=self.numerics.finding,
            capabilities=_capabilities(self.workers),
            training=self.training,
        )

    # -- one turn ----------------------------------------------------------------------------------------------

    def poll(self, now: float, peers: Mapping[str, Heartbeat]) -> bool:
        """Take in what has happened. True if there is news for the heartbeat."""
        go = self._launch.go
        self.peers = {
            node: beat
            for node, beat in peers.items()
            if node != self._launch.node and node in go.members and beat.generation == go.generation
        }
        before = [worker.pid for worker in self.workers]
        self._read_batch_output()
        for command in self.commands:
            if not command.alive:
                if self._batch is not None:
                    self._batch.read_to_end(now, self._read_batch_output)
                self._launch.log.finish(command.rank)
        self._find_ranks(now)
        news = self.tracker.watch(now)
        self.tracker.forget(now)
        self._output.assign(self.workers, now)
        for worker in self.workers:
            if (position := worker.position).step:
                # The resume step and the next one end a restart, and a program may report no phase with them.
                steps = self._first_steps.setdefault(worker.rank, set())
                if len(steps) < 2 and position.step not in steps:
                    steps.add(position.step)
                    news = True
                self._furthest = max(
                    self._furthest, (position.step, position.source), key=lambda item: item[0]
                )
        if not self.launched:
            self._take_worker_exits(now)
        elif self.state.outcome is None:
            self._take_rank_exits(now)
            self._take_command_exit(now)
        finished = sum(item.code == ExitCode.FINISHED for item in self.exits) == len(self.commands) > 0
        self._fail_on_nan(now, finished=finished and not self.launched)
        news |= self.state.outcome is None and bool(self._follow_training(now))
        return news or before != [worker.pid for worker in self.workers]

    def finish(self, code: int, now: float) -> None:
        """The command has ended well, or is to be ended after a save request."""
        self._read_batch_output()
        self._follow_training(now, ended=True)
        self.apply(Ended(code=code))
        step, source = self._furthest
        if source in EXACT:  # a bar is drawn only now and then, so its last step may be an earlier one
            self._output._forget()  # noqa: SLF001
        self.exits.append(
            replace(self._command_exit.record(code, now), step=step, source=source, last_lines=())
        )

    def reset_after_suspension(self, now: float) -> None:
        """The agent has not run for a while, and the job may have been suspended with it."""
        self.survey.reset_after_suspension()
        self._output.written_at = now
        self.signals.signalled = dict.fromkeys(self.signals.signalled, now)

    def close(self) -> None:
        self._read_batch_output()
        self.tracker.close()

    @contained("output")
    def _read_batch_output(self) -> None:
        if self._batch is None:
            return
        log = self._launch.log
        if skipped := self._batch.skipped():
            log.limit.skip(skipped, time.monotonic())
        for line in mask_lines(self._batch.lines(), log.mask):
            rank = None
            with contained("transcript"):
                rank = self._transcript.add(line)
            log.add_masked(self._launch.go.generation, rank or 0, line)
            self._output.read(line)
        log.own_files, self._batch.flooding = self._batch.files, log.limit.flooding
        log.unfinished[-1] = self._batch.unfinished.rpartition("\r")[2]
        self._batch.copy_streams(log, self._launch.go.generation)
        self._output.read(self._batch.unfinished)

    @contained("the training's progress")
    def _follow_training(self, now: float, *, ended: bool = False) -> bool:
        """True if it has just stopped being live. `ended`: the command is over."""
        if self.launched:
            ranks = sorted(
                [*self.tracker.past.values(), *self.tracker.ranks.values()], key=lambda rank: rank.seen_at
            )
            pairs = [(rank.worker, rank.record) for rank in ranks if rank.trains or rank.record is None]
        else:
            pairs = [(worker, self.record_of(worker)) for worker in self.commands]
        running = [(one, record) for one, record in pairs if one.alive and not self.is_gone(one)]
        trains = [record for _, record in running if record and not (record.managed or record.finished)]
        live = not ended and bool(trains or self.unsettled or any(one.alive for one in self.commands))
        if (
            self.training.live and not live
        ):  # a rank may have written its record and exited since this turn began
            fresh = {
                record.pid: record for record in read_records(str(self._launch.pages), self._launch.node)
            }
            pairs = [(worker, record and fresh.get(record.pid, record)) for worker, record in pairs]
            self._records = {rank: fresh.get(record.pid, record) for rank, record in self._records.items()}
        for worker, record in running:  # from its first optimizer step on, its waits are the usual ones
            worker.stepped |= record is not None and record.stepped and worker.source is not Source.PROGRAM
        self._training.take(pairs)
        if self._training.has_total:
            self._output.training = None
        self.remote.take(self.survey.table)
        state = self._training.state(running, count=not self._furthest[0])
        before, self.training = (
            self.training,
            replace(
                state,
                out_of_time=state.out_of_time or now - self._started_at > self.budget_s,
                caught=self._command_exit.caught.unrepaired,
                logged=self._furthest[0] > 0 and self._furthest[1] not in EXACT,
                live=live,
                abandoned=len(trains) if ended else 0,
                remote=not live and bool(self.commands) and not pairs and self.remote.did_the_work(now),
                others_idle_s=self.survey.others_idle_s({one.process for one, _ in running}, now),
            ),
        )
        return before.live and not live

    def _find_ranks(self, now: float) -> None:
        records = read_records(str(self._launch.pages), self._launch.node)
        with contained("NaN reports"):
            self.numerics.take_records(records)
        inherited = {str(worker.page_path): worker for worker in self.commands}
        for record in sorted(records, key=lambda record: record.started):
            if record.page in inherited and not self.launched:
                self._records[inherited[record.page].local_rank] = record
                if record.pid not in self._parents:
                    self._parents[record.pid] = self._command_exit.parents.of(
                        record.pid, record.parent, self.commands
                    )
        if any(record.page not in inherited for record in records):
            self._become_launched()
        new = self.tracker.take_records(records, now) if self.launched else []
        new += self._survey(now)
        for worker in self.commands:
            own = None if self.launched else self._records.get(worker.local_rank)
            worker.source = source_of(own, worker)
            if own is not None:
                worker.inner = own.pid if read_process(own.pid) is not None else 0
                if worker.alive and not worker.inner:  # the wrapper has gone on to something else
                    worker.source = Source.PROCESS
            elif self.tracker.hooked:
                worker.inner = worker.last_inner = 0
        self._command_exit.find_parents(new, self.survey, self.commands, self.training.step)
        if new:
            self.awaited = max(0, self.awaited - len(new))
            self._check_new(new, now)

    def _check_new(self, new: list[Rank], now: float) -> None:
        if len(self.commands) > 1 and not (self.state.failed or self._refused):
            self.survey.refresh(now, 0.0)
            numbers = {pid: rank.worker.rank for pid, rank in self.tracker.ranks.items()}
            if numbered_twice(self.survey.table, numbers, [worker.pid for worker in self.commands]):
                self._refuse_two_trainings(Message("ranks.launcher"), now)
        # Started again by the launcher, or by the script's next line: it would not resume as the supervisor decides.
        new = [rank for rank in new if not rank.managed]
        failed_at = min((item.ended_s for item in self.exits if not item.ordered), default=now)
        if (
            self.state.failed
            and not self.state.must_end
            and any(now - rank.process.age_s > failed_at for rank in new)
        ):
            self._group.tell(Message("ranks.restarted_by_launcher"))
            self.apply(Event.END_REQUIRED)

    def _survey(self, now: float) -> list[Rank]:
        hooked = self.tracker.hooked or (not self.launched and len(self._records) == len(self.commands))
        early = len(self.commands) > 1 and now - self._started_at < _EARLY_S
        self.survey.refresh(now, _HOOKED_SURVEY_S if hooked else _EARLY_SURVEY_S if early else _SURVEY_S)
        # What a rank has left with its keeper, such as a loader's worker, is no rank.
        kept = self.state.failed and any(
            rank.record and rank.record.keeper for rank in self.tracker.past.values()
        )
        if hooked or kept or self.state.killed or self.survey.table is self._searched:
            return []
        self._searched = self.survey.table
        table, programs = self.survey.table, self.survey.programs
        silent = [one for one in self.commands if self.launched or one.source is Source.PROCESS]
        for worker in self.commands:
            main = main_process(table, programs, worker.pid)
            worker.inner = worker.reading.pid if worker.reading.pid in table else main.pid if main else 0
            worker.last_inner = worker.inner or worker.last_inner
        if not self.state.failed and (
            launcher := started_twice(table, programs, [one.pid for one in silent])
        ):
            self._refuse_two_trainings(launcher, now)
        if self.commands and not silent:
            return []
        given = {worker.pid: self._environments[worker.local_rank] for worker in self.commands}
        shared = next((one.page_path for one in self.commands if one.reading.counter), None)
        found = find_ranks(table, programs, given)
        if (
            not self.launched
            and len(found) <= len(self.commands)
            and not below_launcher(table, programs, found)
        ):
            return []  # a wrapper that only changes its rank's variables
        new = self.tracker.take_found(found, shared, now)
        if new:
            self._become_launched()
        return new

    def _become_launched(self) -> None:
        if not self.launched:
            self.launched = True
            for worker in self.commands:
                worker.stand_in, worker.inner = True, 0

    def _refuse_two_trainings(self, launcher: str, now: float) -> None:
        """Several commands on this node each run a launcher."""
        self._become_launched()
        text = Message("ranks.started_twice", count=len(self.commands), launcher=launcher)
        self._group.tell(text)
        found = self._command_exit.record(ExitCode.CONFIG, now)
        self.exits.append(
            replace(found, exception_type="ConfigError", exception_text=str(text), last_lines=())
        )
        self._refused = True
        self.apply(Event.REFUSED)

    def fail_for_input(self, reader: Process, now: float) -> None:
        """All processes end at once, so that none takes the reader's end for the end of its own input."""
        if not (self.state.failed or self.state.killed):
            text = (
                f"{reader.name} (pid {reader.pid}) waits for standard input, which this start does not have"
            )
            found = self._command_exit.record(ExitCode.FAILED, now)
            self.exits.append(replace(found, exception_type="InputError", exception_text=text, last_lines=()))
            self.apply(Event.REFUSED)

    # -- exits -------------------------------------------------------------------------------------------------

    def _fail_on_nan(self, now: float, *, finished: bool) -> bool:
        """While the program works, only for a restart or under `stop`. The supervisor ends the processes."""
        if alerts_only(self._config) or self.state.failed or (self._despite_nan and not finished):
            return False
        saves = self._config.checkpoint
        declared = self._config.monitor.log_pattern or saves.foreign_glob or saves.resume == "self"
        trains = bool(declared or self.training.ranks or not self.launched)
        if not (text := self.numerics.failure(finished=finished, trains=trains)):
            return False
        wanted = finished or self._config.numerics.on_nan == "stop" or self._restarts_after_nan()
        if not (wanted and self.state.judges_numerics):
            self._despite_nan = True
            with contained("NaN reports"):
                Path(no_restart_path(str(self._launch.pages), self._launch.node)).touch()
            return False
        found = self._command_exit.record(ExitCode.NUMERICS, now)
        if finished:  # no heartbeat shows the ranks any more
            found = replace(found, step=self._furthest[0], source=self._furthest[1])
        self.exits.append(replace(found, exception_type="NumericsError", exception_text=text))
        self.apply(Event.NON_FINITE)
        return True

    @contained("NaN reports")
    def _restarts_after_nan(self) -> bool:
        launch, found = self._launch, self.numerics.finding
        after = launch.control.nan_after if launch.control else -1
        if found is None or not (after == 0 or 0 < after < found.step) or self.input_is_spent():
            return False
        unrelayed = EntryReader(mailbox(str(launch.pages.parent), launch.node)).read()
        entries = [*Ledger(RunDir(path=launch.run_dir)).read(), *unrelayed]
        return can_go_back(sorted(entries, key=lambda item: item.name), self._config)

    def _take_held_exit(self, worker: Worker, now: float) -> None:
        """A command that is its rank's keeper stays alive after the rank has failed."""
        record = self._records.get(worker.local_rank)
        if record is None or record.keeper != worker.pid or worker.inner or record.exit_code is None:
            return
        ordered = self.state.killed or (self._group.terminated and record.exit_code == -signal.SIGTERM)
        if self.state.killed or record.exit_code not in {*WELL, UNSAVED}:
            worker.source, oom = source_of(record, worker), self._group.memory.killed()
            worker.ended(code=record.exit_code, ordered=ordered, node=self._launch.node, now=now, oom=oom)

    def _take_worker_exits(self, now: float) -> None:
        for worker in self.commands:
            if worker.exit is None:
                self._take_held_exit(worker, now)
            if worker.exit is None or worker.local_rank in self._taken:
                continue
            self._taken.add(worker.local_rank)
            record, found = self._records.get(worker.local_rank), worker.exit
            if record is not None and record.pid != worker.pid and not found.ordered:
                told = (
                    self._transcript.codes.get(record.pid) if record.exit_code is None else record.exit_code
                )
                worker.source = source_of(record, worker)
                parents, own = self._parents.get(record.pid, ()), {worker.pid: found.code}
                if told and told not in WELL and any(parent.has_caught(told, own) for parent in parents):
                    told = None
                found = replace(found, code=wrapped_code(found.code, told), source=worker.position.source)
            elif record is None and found.code == ExitCode.FINISHED and not self.state.saving:
                found = replace(found, code=self._command_exit.parents.dropped_code(worker, self.training))
            if found.code == ExitCode.FINISHED and self.signals.exit_saved:
                found = replace(found, code=ExitCode.SAVED)
            if found.code not in WELL and worker.pid in self.signals.deaf:
                found = replace(found, code=UNSAVED, ordered=False)
            worker.exit = found
            self.exits.append(found)
            self.apply(WorkerExited(code=found.code, ordered=found.ordered))

    def _take_rank_exits(self, now: float) -> None:
        own = {one.pid: one.exit.code for one in self.commands if one.exit is not None}
        if self.commands and len(own) == len(self.commands):
            self.tracker.outlived(now)
        endings = self.tracker.endings({**self._transcript.codes, **own}, self.signals.signalled)
        killed, saving = self.state.killed or self._group.terminated, self.state.saving or self.state.saved
        times = {item.pid: item.at for item in endings}
        for item in settle(endings, now, failed=self.state.failed, saving=saving, killed=killed):
            self._take_rank_exit(item, times[item.pid], now)

    def _take_rank_exit(self, item: Settled, at: float, now: float) -> None:
        if item.pid in self.signals.exit_saved and item.code == UNSAVED:  # its handler has passed SIGTERM on
            item = replace(item, code=ExitCode.SAVED)
        rank = self.tracker.retire(item.pid, item.code, now)
        node, oom = self._launch.node, self._group.memory.killed()
        found = rank.worker.ended(code=item.code, ordered=item.ordered, node=node, now=at, oom=oom)
        if not self.tracker.ranks:
            self._output.finish()
            for worker in self.commands:
                worker.reset_after_suspension(now)
        caught = self._command_exit.caught
        event = RankExited(code=item.code, ordered=item.ordered, deaf=item.pid in self.signals.deaf)
        if self.state.counts(event) and not (self.state.failed or item.ordered):
            expected = self._command_exit.may_be_expected(rank, found, self.peers, now)
            ranks = {*self.tracker.ranks, *self.tracker.past}  # Lightning's first rank starts the others
            parents = [one for one in rank.parents if one.shell or one.pid not in ranks]
            if not expected and self.state.judges_command and caught.hold(found, parents, rank):
                expected = True
                self.released += [rank.record.keeper] if rank.record and rank.record.keeper else []
            elif not expected:  # a held failure may be its cause
                self.exits += caught.counted({}, now, failed=True)
            event = replace(event, expected=expected)
        elif item.code == ExitCode.FINISHED:
            caught.completed(rank)
        if self.state.counts(event):
            self.exits.append(found)
        self.apply(event)

    def _take_command_exit(self, now: float) -> None:
        gone = bool(self.commands) and not (self.tracker.ranks or self._group.alive)
        if self.state.killed and gone and not self.exits:
            self.exits.append(replace(self._command_exit.record(-signal.SIGKILL, now), ordered=True))
        if not self.state.judges_command or self.unsettled or self._group.terminated:
            return
        if self.state.script_saves:
            if not self._group.alive:
                self.finish(ExitCode.SAVED, now)
            return
        self._command_exit.observe_launchers(self.survey, self.peers, now)
        held = self._command_exit.uncaught(
            self.commands, self.peers, self.survey, self._output.written_at, now
        )
        self.exits += held
        verdict = (
            Judgement(code=ExitCode.FAILED)
            if held
            else self._command_exit.judge(self.commands, self.peers, self.training, now)
        )
        if verdict.code == ExitCode.FINISHED and self._fail_on_nan(now, finished=True):
            return
        if verdict.code in WELL and self.awaited:  # its launcher was lost between two generations
            found = self._command_exit.record(ExitCode.FAILED, now)
            text = str(Message("warm.launcher_gone"))
            verdict = Judgement(
                code=found.code, record=replace(found, exception_type="WarmStartError", exception_text=text)
            )
        if verdict.code in WELL:
            if self.tracker.running:
                self._group.tell(Message("ranks.left_behind", count=len(self.tracker.running)))
            self.finish(verdict.code, now)
        elif verdict.code is not None:
            self.apply(Event.COMMAND_FAILED)
            self.exits += [verdict.record] if verdict.record else []
