"""Runs a custom script on one node: its start in each launch mode, its hook, and each generation's watch."""

import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.agent.command import command_environment
from ciuic.agent.command.progress.resumed import BarMemory
from ciuic.agent.command.progress_module import install_hook, supply, with_hook
from ciuic.agent.command.ranks.known import KnownProgram
from ciuic.agent.command.ranks.loss_curve import LossCurve
from ciuic.agent.command.ranks.save_request import SaveRequest
from ciuic.agent.command.ranks.state import Event
from ciuic.agent.command.ranks.watch import ScriptWatch
from ciuic.agent.command.resume import CheckpointRelay, Resume, prepare_resume
from ciuic.agent.command.sbatch.job import BatchJob, continue_batch_job
from ciuic.agent.command.sbatch.requeue import JobIdLinks, restart_variables
from ciuic.agent.command.setup_lines import with_setup
from ciuic.agent.command.warm_restart import WarmRestart, obstacle, order, ranks_of
from ciuic.agent.containment import contained
from ciuic.agent.heartbeat import Report
from ciuic.agent.identity import Identity
from ciuic.agent.workers.code_recorder import CodeRecorder
from ciuic.agent.workers.environment import Placement, retry_variables, worker_environment
from ciuic.agent.workers.group import WorkerGroup
from ciuic.agent.workers.job_processes import JobProcesses
from ciuic.agent.workers.launch import Launch, place_of
from ciuic.agent.workers.output import WorkerOutput, continue_output
from ciuic.agent.workers.progress_records import hook_directory, keep_page_directory, remove_hook
from ciuic.agent.workers.worker import Watched, new_worker
from ciuic.agent.workers.workload import ProgramStatus, Workload, longest_waits
from ciuic.config import RunConfig
from ciuic.formats.layout import AttemptDir, RunDir
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.formats.run_id import SIGTERM_MARKER
from ciuic.messages import Message
from ciuic.slurm import standard_input
from ciuic.slurm.sbatch.commands import starts_work_through_ssh
from ciuic.slurm.sbatch.stored import read_script
from ciuic.slurm.submission.master import with_present_master
from ciuic.states import ExitCode
from ciuic.system import nfs
from ciuic.system.process_tree import read_process
from ciuic.system.secrets import reveal
from ciuic_hook.shared import warm_protocol
from ciuic_hook.shared.process_role import LIVE_VARIABLE
from ciuic_hook.shared.saves.ledger import EntryReader, mailbox
from ciuic_hook.shared.sources import log_path


class CustomScript(Workload):
    """The workload that runs `job.command`. Each generation gets a new `ScriptWatch` and `SaveRequest`."""

    def __init__(
        self,
        group: WorkerGroup,
        processes: JobProcesses,
        run: RunDir,
        attempt: int,
        config: RunConfig,
        me: Identity,
        snapshot_socket: str = "",
    ) -> None:
        super().__init__(group, processes, CodeRecorder(run, attempt, config, group.tell))
        self._run, self._attempt, self._config, self._me = run, attempt, config, me
        on_slurm = config.job.launch_mode == "once" and not me.local
        self._batch = BatchJob(run, attempt, config, me, group.tell) if on_slurm else None
        self._relay = CheckpointRelay(run, attempt, config, me, group.tell, snapshot_socket)
        self._links = JobIdLinks(run, attempt, config, me, group.tell)
        self._known = KnownProgram(self._relay._describe)  # noqa: SLF001
        self._own_file = standard_input.receive_streams() if me.local else None
        self._input = standard_input.CommandInput(run, config.job, local=me.local, joined=me.joined)
        self._hook: Path | None = None
        self._prepared = 0
        self._watch: ScriptWatch | None = None
        self._save: SaveRequest | None = None
        self._curve: LossCurve | None = None
        self._bar: BarMemory | None = None
        self._warm: WarmRestart | None = None
        self._arguments: tuple[str, ...] = ()  # with which the running command resumes
        self._released = self._signalled = False

    @property
    def exits(self) -> tuple[WorkerExit, ...]:
        return tuple(map(self._known.explained, self._watch.exits)) if self._watch else ()

    @property
    def watched(self) -> Sequence[Watched]:
        return [worker for worker in self._watch.workers if worker.alive] if self._watch else ()

    @property
    def outlook(self) -> ProgramStatus:
        found = self._watch.outlook if self._watch else ProgramStatus()
        training = self._watch.training if self._watch else TrainingStatus()
        cut_short = training.out_of_time or (self._signalled and training.step < training.total)
        return replace(
            found,
            custom=True,
            save_due=self._batch is not None and self._batch.save_due,
            unfinished=cut_short and not training.finished,
        )

    @property
    def hurried(self) -> bool:
        holding = self._warm is not None and self._watch is not None
        return holding or (self._save is not None and self._save.hurried)

    def prepare(self, generation: int, now: float) -> bool:
        """Ranks that another node's command starts here must find the hook and their directory."""
        if self._prepared != generation:
            self._prepared = generation
            keep_page_directory(self._run, self._attempt, generation, self._me.node)
            self._install_hook()
            self._relay.poll(now, generation, running=False)
        if not self._links.ready(generation):
            return False
        if self._warm is not None and self._relay.ready and self._arguments_change(generation):
            self._go_cold(Message("warm.arguments"))
        return self._relay.ready

    def _arguments_change(self, generation: int) -> bool:
        if not self._config.checkpoint.resume_args or not self._group.workers:
            return False
        return prepare_resume(self._run, self._config, self._attempt, generation).arguments != self._arguments

    def start(self, launch: Launch, listener: socket.socket | None, now: float) -> None:
        if listener is not None:
            listener.close()  # the program binds the port itself
        job, generation = self._config.job, launch.go.generation
        self._install_hook()
        self._watch = ScriptWatch(self._group, self._processes, self._config, launch, self._batch, now)
        self._watch.input_is_spent = self._input.is_spent
        self._save = SaveRequest(self._watch, self._batch, released=not job.inherit_environment)
        self._curve = LossCurve(
            self._run.metrics_of(self._attempt, generation), launch.go.members, launch.node
        )
        warm, self._warm, self.parked, self._released = self._warm, None, (), False
        leads = self._me.batch if self._batch else launch.go.members[0] == launch.node
        if warm is None:
            log = self._hook and Path(log_path(str(self._hook), launch.node))
            self.code.start(log, leads=launch.go.members[0] == launch.node)
        if warm is None and job.launch_mode == "once" and not leads:
            return
        with contained("the search for ssh"):
            if job.script and starts_work_through_ssh(read_script(self._run)):
                self._watch.remote.in_script = True
        resume = prepare_resume(self._run, self._config, self._attempt, generation)
        if resume.refusal:  # only if the first node, which refuses before the start, has left
            raise ValueError(resume.refusal)
        bar = BarMemory(self._run.saves, self._watch._output._bar, resume.step)  # noqa: SLF001
        self._bar = bar if leads else None
        if not (self._me.local or self._me.joined):
            counted = restart_variables(self._run, (self._attempt, generation))
            resume = replace(resume, environment={**resume.environment, **counted})
        self._relay.poll(now, generation, running=True)
        if warm is not None:
            self._watch.awaited = warm.offer[0]
            self._continue(launch, self._watch, now)
            warm.start(launch.node, self._environment(launch, place_of(launch, 0)) | dict(resume.environment))
            return
        self._arguments = resume.arguments
        for local_rank in range(launch.ranks_per_node):
            self._start_one(launch, place_of(launch, local_rank), self._watch, resume, now)

    def _continue(self, launch: Launch, watch: ScriptWatch, now: float) -> None:
        """Watch the commands of the last generation in this one."""
        if self._batch is not None:
            continue_batch_job(self._batch, launch.pages)
        for local_rank, old in self._group.workers.items():
            place = place_of(launch, local_rank)
            continue_output(old.output, place.generation)
            worker = new_worker(Path(place.page), old.output, rank=old.rank, local_rank=local_rank, now=now)
            self._group.workers[local_rank], worker.pid = worker, old.pid
            old.page.close()
            watch.add_command(worker, self._environment(launch, place))
            if old.exit is not None and read_process(old.pid) is None:  # since this node was ready
                worker.ended(code=old.exit.code, ordered=False, node=launch.node, now=now)

    def _start_one(
        self, launch: Launch, place: Placement, watch: ScriptWatch, resume: Resume, now: float
    ) -> None:
        job = self._config.job
        if self._me.joined:
            job, variables = with_present_master(self._run, job, os.environ, place.master)
            if (job, variables) != (self._config.job, dict(os.environ)):
                self._group.tell(Message("platform.master_moved", address=place.master))
        output = WorkerOutput(launch.log, place.generation, place.rank, file=self._own_file)
        worker = new_worker(Path(place.page), output, rank=place.rank, local_rank=place.local_rank, now=now)
        environment = self._environment(launch, place) | dict(resume.environment)
        module = ""
        if self._hook is not None:
            environment = with_hook(self._hook, environment)
            wanted = warm_protocol.DIRECT if job.launch_mode == "rank" else warm_protocol.ANY
            parks = job.warm and not (launch.control and launch.control.no_parking)
            environment[warm_protocol.VARIABLE] = wanted if parks else ""
        else:
            environment, module = self._with_progress_module(environment)
        if job.workdir and os.path.realpath(environment.get("PWD", "/")) != job.workdir:
            environment["PWD"] = job.workdir
        if self._batch is not None:
            environment = self._batch.environment(environment, launch.go.members)
        command = with_setup(
            [reveal(line, os.environ) for line in job.setup],
            [*(reveal(word, os.environ) for word in job.command), *resume.arguments],
            first=str(self._hook or ""),
            last=module,
        )
        environment[standard_input.VARIABLE] = self._input.endless
        streams = self._batch.descriptors if self._batch else None
        if launch.log.stdout is None and not job.script:
            environment[LIVE_VARIABLE] = standard_input.input_of(os.getpid(), (streams or [output.writer])[0])
        watch.add_command(worker, environment)
        stdin = self._input.open(place.generation)
        self._group.start(
            worker,
            environment,
            master=None,
            command=command,
            directory=job.workdir,
            streams=streams,
            stdin=stdin,
        )
        os.close(stdin)

    def _environment(self, launch: Launch, place: Placement) -> dict[str, str]:
        job, base = self._config.job, self._group.environment
        if self._me.joined:
            job, variables = with_present_master(self._run, job, os.environ, place.master)
            return command_environment.for_joined(
                self._config.model_copy(update={"job": job}), variables, base, place, launch
            )
        if job.launch_mode == "once":
            own = command_environment.for_once(self._config, os.environ, base, place, local=self._me.local)
            return own | retry_variables(launch.control)
        worker = worker_environment(base, place, launch.control, launch.link)
        if job.launch_mode == "node":
            return command_environment.for_node(job, worker, place, launch.go.members, os.environ)
        return command_environment.for_rank(job, worker, place, launch.go.members)

    def _install_hook(self) -> None:
        if not self._config.monitor.hook:
            return
        self._hook = hook_directory(self._run, self._attempt)
        try:
            install_hook(self._hook)
        except OSError as error:
            self._hook = None
            self._group.tell(Message("ranks.hook_failed", error=error))

    def reinstall(self) -> None:
        if self._prepared:
            self._install_hook()
            self._relay.refill()

    def _with_progress_module(self, environment: dict[str, str]) -> tuple[dict[str, str], str]:
        folder = self._run.attempt(self._attempt).path / "python"
        try:
            return supply(folder, environment), str(folder)
        except OSError as error:  # the script may not need it
            self._group.tell(Message("install.progress_module_failed", error=error))
            return environment, ""

    def poll(
        self, now: float, generation: int, peers: Mapping[str, Heartbeat], *, signalled: bool
    ) -> list[WorkerExit]:
        super().poll(now, generation, peers, signalled=signalled)
        self._relay.peers, self._signalled = peers, signalled
        if self._batch is not None:
            self._batch.poll(now, signalled=signalled)
        if self._watch is None or self._save is None or self._curve is None:
            self._relay.poll(now, generation, running=self._watch is not None or not self._prepared)
            return []
        watch, known = self._watch, len(self._watch.exits)
        self.changed |= watch.poll(now, peers)
        if reader := self._input.reader(watch.survey.table):
            watch.fail_for_input(reader, now)
        # A rank's reports are published before the progress or the exit that has followed them.
        self._relay.poll(now, generation, running=True)
        if self._bar is not None:
            self._bar.keep()
        with contained("known programs"):
            self._known.poll(watch.workers, now, ended=len(watch.exits) > known)
        watch.budget_s = self._known.budget_s
        if watch.released and self._hook is not None:
            with contained("warm restart"):
                order(self._hook, watch.released, warm_protocol.RELEASE)
            watch.released = []
        self._save.poll(now)
        if (watch.state.saving or watch.state.script_saves) and self._hook is not None and not self._released:
            self._released = True  # no restart follows, and a script may wait for its ranks
            with contained("warm restart"):
                order(
                    self._hook,
                    (item.keeper for item in ranks_of(watch) if item and item.keeper),
                    warm_protocol.RELEASE,
                )
        others = (beat.non_finite for beat in watch.peers.values())
        self._relay.finiteness = (self._prepared, watch.numerics.finiteness(others))
        with contained("loss curve"):
            found = watch.numerics.finding
            self._curve.note(watch.workers if found else self.watched, watch.peers, now, found)
        if watch.state.must_end:
            self.end()
            self.over()
        return watch.exits[known:]

    def reset_after_suspension(self, now: float) -> None:
        super().reset_after_suspension(now)
        if self._watch is not None:
            self._watch.reset_after_suspension(now)

    def ask_to_save(self, now: float, *, pause: bool) -> None:
        del now
        if self._save is not None:
            sigterm = (self._me.local or self._me.joined) and _sigterm_was_sent(
                self._run.attempt(self._attempt)
            )
            self._save.ask(pause=pause, grace=self.grace, sigterm=sigterm)

    def writing(self, now: float) -> bool:
        return self._save is not None and self._save.writing(now)

    def report(self, now: float) -> Report:
        if self._watch is None:
            return Report(launched=self._config.job.launch_mode != "rank")
        self._group.memory.mark(now)
        return self._watch.report(now, self._save.held if self._save else ())

    def usual(self) -> dict[str, float]:
        ranks = self._watch.workers if self._watch else []
        return longest_waits([*self._group.workers.values(), *ranks])

    def end(self, *, warm_for: int = 0) -> None:
        self._warm, self.parked = None, ()
        if warm_for:
            self.cold = Message("warm.no_copy")
            with contained("warm restart"):
                self._hold(warm_for)
        if self._watch is not None:
            self._watch.apply(Event.KILLED)
        if self._warm is None:
            super().end()
            if self._batch is not None:
                self._batch.end_steps()

    def _hold(self, generation: int) -> None:
        watch = self._watch
        if watch is None or watch.state.killed or self._hook is None:
            return
        entries = EntryReader(mailbox(str(self._hook.parent), self._me.node)).read()
        self.cold = obstacle(watch, self._config, entries, self._input.endless, batch=self._batch is not None)
        if not self.cold:
            self._warm = WarmRestart(self._hook, watch, generation)
            self.parked = self._warm.offer

    def _go_cold(self, reason: str) -> None:
        self.cold = reason
        self.end()

    def over(self) -> bool:
        ranks = list(self._watch.tracker.ranks.values()) if self._watch else []
        if (warm := self._warm) is not None:
            held = warm.held()
            if warm.cold:
                self._go_cold(warm.cold)
            return held and not ranks and not (self._watch and not self._watch.launched and self._group.alive)
        if not self._group.over():
            return False
        left = self._processes.kill_strays(self._group.server, [rank.process for rank in ranks])
        settled = self._watch is None or self._watch.state.outcome is not None or not ranks
        return (
            not left
            and settled
            and (self._batch is None or self._batch.steps_over(terminated=self._group.terminated))
        )

    def wind_up(self, code: int) -> None:
        super().wind_up(code)
        training = self._watch.training if self._watch else TrainingStatus()
        # A later start that ends early may have lost steps, which the supervisor takes for a failure.
        early = training.total and not training.finished and (self._attempt, self._prepared) != (1, 1)
        doubtful = early or training.abandoned or self.outlook.unfinished
        self._relay.end(completed=code == ExitCode.FINISHED and not doubtful)

    def clear(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self._watch = self._save = self._curve = self._bar = None
        if self._warm is None:
            super().clear()

    def close(self) -> None:
        super().close()
        remove_hook(self._run, self._attempt)


def _sigterm_was_sent(place: AttemptDir) -> bool:
    nfs.refresh(place.submission)  # to another node, perhaps
    return os.access(place.submission / SIGTERM_MARKER, os.F_OK)


def workload_of(
    group: WorkerGroup, run: RunDir, attempt: int, config: RunConfig, me: Identity, snapshot_socket: str = ""
) -> Workload:
    """The custom script if the job has a command, and otherwise the built-in trainer."""
    processes = JobProcesses(run, attempt, me)
    return (
        CustomScript(group, processes, run, attempt, config, me, snapshot_socket)
        if config.job.command
        else Workload(group, processes, CodeRecorder(run, attempt, config, group.tell))
    )
