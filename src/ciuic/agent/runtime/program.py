"""The training program on this node, across generations."""

import contextlib
import os
import socket
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace

from ciuic.agent.command.workload import workload_of
from ciuic.agent.containment import contained
from ciuic.agent.heartbeat import Report
from ciuic.agent.identity import Identity
from ciuic.agent.network import Link
from ciuic.agent.runtime.completion import VERDICT_S, completes
from ciuic.agent.runtime.exits import ExitRecorder
from ciuic.agent.runtime.reporting import NodeReporter
from ciuic.agent.runtime.services import NodeServices
from ciuic.agent.runtime.shutdown import Shutdown
from ciuic.agent.termination import Termination
from ciuic.agent.wakeup import Wake
from ciuic.agent.workers.commands import CommandForwarder
from ciuic.agent.workers.disk import DiskWatch
from ciuic.agent.workers.fork_server import SHUTDOWN
from ciuic.agent.workers.group import WorkerGroup, program_of
from ciuic.agent.workers.job_processes import JobProcesses
from ciuic.agent.workers.kept_files import KeptFiles
from ciuic.agent.workers.launch import Launch, cpus_of, threads_of, told_of
from ciuic.agent.workers.profiles import ScriptProfiles
from ciuic.agent.workers.progress_records import (
    make_page_directory,
    page_directory,
    remove_hook,
    remove_pages,
)
from ciuic.agent.workers.shared_folder import FolderWatch
from ciuic.agent.workers.worker import Watched, Worker
from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, Go
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.peers import SAVE_DUE
from ciuic.formats.protocol.speed import ENDED
from ciuic.messages import Message
from ciuic.states import ControlPhase, ExitCode
from ciuic.system import nfs

_RECENT_OUTPUT_S = 10.0
_DISK_LOCAL_S, _DISK_S = 0.5, 5.0
_FOLDER_LOCAL_S, _FOLDER_S = 1.0, 10.0


class ProgramRunner:
    """Starts the workload, passes signals and commands to it, and records its exits and evidence.

    `completed`: it has finished by its own decision.
    """

    def __init__(
        self,
        run: RunDir,
        attempt: int,
        config: RunConfig,
        me: Identity,
        *,
        signals: Wake,
        services: NodeServices,
        reporter: NodeReporter,
    ) -> None:
        self._run, self._attempt, self._config, self._node = run, attempt, config, me.node
        self._signals, self._evidence, self._reporter = signals, services.evidence, reporter
        self.termination = Termination(run.attempt(attempt), me)
        self._shutdown = Shutdown(
            run,
            attempt,
            signals,
            local_script=not executor_of(config.job).scheduler and bool(config.job.command),
        )
        self._processes = JobProcesses(run, attempt, me)
        self.group = WorkerGroup(
            node=me.node,
            program=program_of(config),
            environment=services.environment | ({SHUTDOWN: "1"} if self._shutdown.expected else {}),
            by_shutdown=self._shutdown.explains,
            clock=time.monotonic,
            tell=reporter.notify,
        )
        self._shared_memory = KeptFiles(run, attempt, me.node)
        self.workload = workload_of(self.group, run, attempt, config, me, services.snapshots.script_socket)
        self._exits = ExitRecorder(
            run=run,
            attempt=attempt,
            node=me.node,
            workload=self.workload,
            services=services,
            reporter=reporter,
            save_requested=lambda: (
                self.signalled or self.workload.outlook.save_due or self.termination.at is not None
            ),
        )
        self._peer_signalled = self.completed = self._released = False
        self._unscheduled, self._finished_at = me.local or me.joined, float("inf")
        self._commands, self._profiles = CommandForwarder(), ScriptProfiles(run, config)
        self._timed: dict[int, Watched] = {}  # by rank, like the next
        self._ended: dict[int, tuple[object, ...]] = {}
        self._disk, self._leads = DiskWatch(run, config), False
        self._disk.start(_DISK_LOCAL_S if me.local else _DISK_S)
        self._folder = FolderWatch(run, _FOLDER_LOCAL_S if me.local else _FOLDER_S)
        if config.job.command:
            self._folder.start()
        self._generation = 0  # of the workers, which lags behind the agent's during a restart
        self._cpus = cpus_of(config, services.environment)
        if self._cpus:
            reporter.log(told_of(self._cpus))
        remove_pages(run, me.node)

    @property
    def _terminated(self) -> bool:
        """Whether the job's processes have been signalled to end, and not to save."""
        return self.termination.final or (self.termination.at is not None and not self.workload.grace)

    def start(
        self, go: Go, control: Control | None, link: Link, listener: socket.socket | None, now: float
    ) -> None:
        self._generation, job = go.generation, self._config.job
        self._leads, self._timed, self._ended = go.members[0] == self._node, {}, {}
        launch = Launch(
            go=go,
            control=control,
            run_dir=self._run.path,
            node=self._node,
            ranks_per_node=job.ranks_per_node if job.launch_mode == "rank" else 1,
            pages=make_page_directory(self._run, self._attempt, go.generation),
            link=link,
            log=self._reporter.node_log,
            cpus=self._cpus,
            threads=threads_of(self._config, os.environ, self._cpus),
        )
        self.workload.start(launch, listener, now)

    @property
    def signalled(self) -> bool:
        """The time limit is near. A signal to one agent holds for all, because its node will not start again."""
        return self._signals.save or self._peer_signalled

    def poll(self, now: float, generation: int, peers: Mapping[str, Heartbeat]) -> None:
        """Read Slurm's signals, and the workers' output, progress and exits."""
        self.termination.poll(now, self._signals, peers)
        self.group.terminated = self._terminated
        with contained("shared memory"):
            if self._shared_memory.restore(now, self.workload.reinstall):
                self._reporter.notify(Message("agent.shared_memory_removed"))
        self._peer_signalled |= any(SAVE_DUE in beat.health for beat in peers.values())
        exits = self.workload.poll(now, generation, peers, signalled=self.signalled)
        if self._shutdown.in_progress():  # it may have begun during that poll
            self.termination.poll(now, self._signals, peers)
        self._exits.record(exits, self._generation)

    def collect_evidence(self, now: float, generation: int, control: Control | None) -> None:
        """Start a collection after a crash or on command, before anything kills the workers."""
        evidence, workers = self._evidence, self.workload.watched
        if evidence.collecting:
            for worker in workers:
                worker.effort.discount_dump()
        if generation == self._generation:
            evidence.collect_after_crash(workers, generation, now)
        control = None if self._signals.terminated else control
        self._reporter.heartbeat.orders_done(
            [*evidence.poll(now), *evidence.run_commands(control, workers, self._generation, now)]
        )

    def delays_kill(self, now: float) -> bool:
        """Whether killing the workers must wait for their evidence, or for a checkpoint that they are writing."""
        if self._terminated:
            return self._shutdown.in_progress() and bool(
                self._processes.table(self.group.server, steps=False)
            )
        return (bool(self.workload.watched) and self._evidence.delays_kill(now)) or self.workload.writing(now)

    def set_grace(self, grace: bool) -> None:
        """Note whether SIGTERM has begun a preemption's grace time, in which the workers may save."""
        if grace and not self.workload.grace:
            self._reporter.notify(Message("interruptions.grace"))
        self.workload.grace = grace

    def forward_commands(self, control: Control | None) -> None:
        if self._config.job.command and control and control.at == (self._attempt, self._generation):
            self._profiles.poll(control, self.workload.watched, time.monotonic())
        first = next((worker for worker in self.workload.watched if worker.rank == 0), None)
        if first is None:
            return
        done, error = self._commands.forward(control, first, (self._attempt, self._generation))
        if error:
            self._reporter.notify(Message("agent.commands_failed", error=error))
        self._reporter.heartbeat.orders_done(done)

    def publish(self) -> None:
        heartbeat = self._reporter.heartbeat
        heartbeat.update(replace(heartbeat.beat, signal=self.termination.signal))
        heartbeat.changed |= self.workload.changed
        self.workload.changed = False
        if self._signals.save:
            heartbeat.health(SAVE_DUE, {"signal": "USR1"})
        if (facts := self._disk.facts) is not None:
            heartbeat.health("disk", facts, urgent=False)
        if (shared := self._folder.facts) is not None:
            heartbeat.health("folder", shared, urgent=False)

    def report(self, generation: int, now: float) -> Report:
        """Without an older generation's workers, whose exits would look like a new failure."""
        empty = Report(launched=self._config.job.launch_mode != "rank")
        report = self.workload.report(now) if generation == self._generation else empty
        self._disk.seen = ((self._attempt, generation), report if self._leads else empty)
        self._folder.active = self._leads and any(item.exit_code is None for item in report.workers)
        self._keep_times()
        return replace(report, parked=self.workload.parked)

    @contained("phase times")
    def _keep_times(self) -> None:
        """A launched rank leaves the heartbeat when it ends. Where its time went stays."""
        running = {worker.rank: worker for worker in self.workload.watched if not worker.stand_in}
        for rank, worker in self._timed.items():
            launched = running.get(rank) is not worker and not isinstance(worker, Worker)
            if launched and (found := worker.spent(whole=True))[0]:
                self._ended[rank] = (rank, *found)
                facts = {"generation": self._generation, "ranks": list(self._ended.values())}
                self._reporter.heartbeat.health(ENDED, facts, urgent=False)
        self._timed = running

    def descriptors(self, now: float) -> Iterator[int]:
        """What wakes the loop: the fork server, and the workers' output.

        A launcher's lines are already in order, so they wait for the next iteration unless there are many.
        """
        if self.group.descriptor is not None:
            yield self.group.descriptor
        for worker in self.group.workers.values():
            for pipe in worker.output.pipes:
                if pipe.readable and (not worker.stand_in or now - pipe.loud_at < _RECENT_OUTPUT_S):
                    yield pipe.reader

    def clear(self, next_generation: int) -> None:
        """Forget the workers, once all have ended."""
        self._exits.finish()
        self.workload.clear()
        self._leads, self._finished_at = False, float("inf")
        remove_pages(self._run, self._node, but=page_directory(self._run, self._attempt, next_generation))

    def awaits_verdict(self, now: float, control: Control | None) -> bool:
        """Call after an exit with 0 on all members, until it returns False. Then `completed` is known."""
        paused = control is not None and control.phase is ControlPhase.SAVE
        own = completes(
            self.workload.report(now).training,
            asked=paused or self.signalled or self.termination.at is not None,
            reached=control.reached_step if control else 0,
        )
        self.completed = nfs.exists(self._run.attempt(self._attempt).completed) if own is None else own
        self._finished_at = min(self._finished_at, now)
        return own is None and not self.completed and now - self._finished_at < VERDICT_S

    def leave(self, *, finished: bool) -> None:
        """Kill the job's processes. Without a scheduler, those of a completed script go on, as after a shell command."""
        self.completed &= finished
        if self.completed and (self._leads or self._unscheduled):
            with contextlib.suppress(OSError):  # unmarked, they would count as the job's for ever
                nfs.touch(self._run.attempt(self._attempt).completed)
                self._released = self._unscheduled and bool(self._config.job.command)
        if self._released:
            self.group.release()
            remove_hook(self._run, self._attempt)  # first: that tells them to use nothing else of the run
        else:
            self.workload.end()

    def over(self) -> bool:
        """After `leave`: whether the processes that were to end are gone."""
        return self._released or self.workload.over()

    def finish(self, code: int) -> None:
        """Complete the records before the agent's last heartbeat."""
        self.workload.wind_up(code)
        if self._disk.facts and code == ExitCode.FINISHED:
            self._disk.facts = {}
        self._exits.finish()

    def close(self) -> None:
        self._folder.active = False
        self.workload.close()
        self._processes.kill_templates()
        self._folder.remove_markers()
        remove_pages(self._run, self._node)
