"""The agent's main loop: poll, decide, act, report. The decisions are in `decide`."""

import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import assert_never

from contract._nfs import _is_nfs4
from contract.config import RunConfig
from contract.layout import RunDir
from contract.masking import masker
from contract.messages import Message, join
from contract.messages.compose import clip, edited
from contract.protocol._peers import SAVE_DUE
from contract.protocol._warm import COLD, cold_report
from contract.protocol.control import Go, create_go
from contract.protocol.exits import WorkerExit, write_exits
from contract.protocol.heartbeat import MISSING_SECRETS, UNFIT
from contract.protocol.runaway_output import RUNAWAY_OUTPUT
from contract.states import AgentPhase, ExitCode
from slurm.agent.containment import contained, or_withheld, report_failures
from slurm.agent.decide import (
    Action,
    Compare,
    Elect,
    Leave,
    Prepare,
    Save,
    Situation,
    Stage,
    Start,
    Wait,
    awaited,
    decide,
    done_code,
)
from slurm.agent.diagnostics.collector_client import Evidence, Place
from slurm.agent.diagnostics.exporter_client import Measuring
from slurm.agent.diagnostics.gpu_monitor_client import GpuMonitor
from slurm.agent.heartbeat import Report, Reporter, first_beat
from slurm.agent.identity import Identity
from slurm.agent.inbox import News
from slurm.agent.snapshots.keeper import Snapshots, settings_of
from slurm.agent.startup.network import Link, choose_link
from slurm.agent.startup.preflight import Preflight
from slurm.agent.startup.rendezvous import Meeting
from slurm.agent.startup.staging import Staging
from slurm.agent.termination import Termination
from slurm.agent.wakeup import Wake
from slurm.agent.workers._kept_files import KeptFiles
from slurm.agent.workers.control import Handover
from slurm.agent.workers.custom_script import workload_of
from slurm.agent.workers.environment import base_environment
from slurm.agent.workers.group import Crew, program_of
from slurm.agent.workers.launch import Launch, cpus_of, threads_of, told_of
from slurm.agent.workers.output import NodeLog
from slurm.agent.workers.progress_records import make_page_directory, page_directory, remove_pages
from slurm.submission.environment import missing_secrets

_GAP_S = 5.0  # between two turns of the loop: longer than any of its own work takes
_TURN_S = 0.1  # the longest sleep: pages are looked at, and signs of life taken, so often
_HURRIED_TURN_S = 0.01
_LOUD_S = 10.0
_SUPERVISOR_READS = 30  # of its heartbeat, in the time for which it may be missing


class Agent:
    """One node's agent, from the claimed attempt to the exit code."""

    def __init__(self, run: RunDir, attempt: int, config: RunConfig, me: Identity) -> None:
        self.run, self.attempt, self.config, self.me = run, attempt, config, me
        place, now = run.attempt(attempt), time.monotonic()
        self._log = NodeLog(place.log(me.node), config.monitor.log_mb_per_hour)
        self._log.mask = or_withheld(
            masker({**os.environ, **config.job.environment_on(os.environ)}, config.job.export)
        )
        beat = first_beat(me.node, attempt, 1, me.host)
        if not me.local and config.job.launch_mode != "once":
            beat = replace(beat, task=me.index)
        self._reporter = Reporter(path=place.beat(me.node), period_s=config.monitor.beat_s, beat=beat)
        self._generation, self._started = 1, 0  # the one we are in; the one that our workers belong to
        self._stage, self._stage_at, self._busy_at = Stage.CLEARING, now, now
        self._turned_at = now
        self._done: int | None = None
        self._first_done_at: float | None = None
        self._leaving: Leave | None = None
        self._cut_off = ""
        self._misled = 0  # generation whose master was said to be here and is not
        self._handover = Handover()
        self._unrecorded = False
        self._record_held = False  # exits wait for the GPU check that may explain them
        self._cleared = 0  # the last generation before which all processes were gone and the GPUs checked
        self._wake = Wake()
        self._termination = Termination(place, me)
        self._news = News(
            run,
            attempt,
            local=me.local,
            tell=self._tell,
            agents=config.job.nodes + config.job.spare_nodes,
            supervisor_s=config.supervisor.orphan_s / _SUPERVISOR_READS,
        )
        self._kept = KeptFiles(run, attempt, me.node)
        environment = {**os.environ, **config.job.environment_on(os.environ)}
        link = choose_link(local=me.local, wanted=config.node.interface, environment=environment)
        self._set_up_workers(environment)
        self._set_up_checks(link)
        self._tell_setup(link)
        remove_pages(run, me.node)

    def _set_up_workers(self, environment: Mapping[str, str]) -> None:
        run, attempt, config, me = self.run, self.attempt, self.config, self.me
        self._staging = Staging(run, config, environment, self._tell)
        self._snapshots = Snapshots(
            settings_of(run, attempt, config, me), self._reporter, self._tell, self._log.mask
        )
        base = base_environment(os.environ, config, me.index, local=me.local, stage=self._staging.stage)
        self._crew = Crew(
            node=me.node,
            program=program_of(config),
            environment=base | self._snapshots.variables,
            clock=time.monotonic,
            tell=self._tell,
        )
        self._workload = workload_of(self._crew, run, attempt, config, me, self._snapshots.script_socket)
        self._cpus = cpus_of(config, self._crew.environment)

    def _set_up_checks(self, link: Link) -> None:
        attempt, config, me = self.attempt, self.config, self.me
        place = self.run.attempt(attempt)
        self._measuring = Measuring(self.run, attempt, config, me, self._tell)
        self._preflight = Preflight(place.path, config, me, self._crew.environment, self._tell)
        self._gpus = GpuMonitor(
            self._crew.environment["CUDA_VISIBLE_DEVICES"] if config.job.gpus_per_node else "",
            self._tell,
            pending_remap_fails=config.node.preflight and not me.local,
        )
        self._evidence = Evidence(
            Place(
                attempt=place,
                number=attempt,
                node=me.node,
                gpus=config.job.gpus_per_node > 0,
                environment=self._crew.environment,
            )
        )
        self._meeting = Meeting(
            place, config, me, self._crew.environment, link, tell=self._tell, note=self._note
        )

    def _tell_setup(self, link: Link) -> None:
        run, config = self.run, self.config
        if self._cpus:
            self._note(told_of(self._cpus))
        if link.reason:
            self._note(f"network: {link.reason}")
        if link.note:
            self._tell(link.note)
        if unset := [name for name in config.job.export if name not in self._crew.environment]:
            self._tell(Message("agent.export_unset", names=", ".join(unset)))
        if unset := config.job.undefined_on(self._crew.environment):
            self._tell(Message("agent.variable_unset", names=", ".join(unset)))
        if unset := missing_secrets(run, os.environ):
            self._tell(Message("run_command.secrets_missing", names=", ".join(unset), count=len(unset)))
            self._reporter.health(MISSING_SECRETS, {"names": unset[:20]})

    def work(self) -> int:
        """Until there is nothing left to do here; the exit code."""
        self._wake.catch_signals()
        with contained("the heartbeat's thread"):
            if _is_nfs4(str(self.run.path)):
                repeat = self._reporter._repeat_while_blocked  # noqa: SLF001
                threading.Thread(target=repeat, name="heartbeat", daemon=True).start()
        while True:
            now = time.monotonic()
            self._take_in(now)
            self._keep_evidence(now)
            if self._leaving is None:
                situation = self._situation(now)
                self._note_grace(situation.grace)
                self._news.expect(awaited(situation), now)
                action = decide(situation)
                if not self._snapshots.holds(situation, action, self._meeting.link, now):
                    self._act(action, now)
            if self._workload.parked and not self._may_be_warm:
                self._workload.end()
                self._clear_again(now)
            if self._stage is Stage.CLEARING:
                self._clear(now)
            if self._leaving is not None and self._workload.over():
                return self._left(self._leaving)
            self._measuring.look(now)
            self._preflight.look(now)
            if self._news.go is not None:  # a spare, too, takes no probe any more
                self._meeting.end()
            elif self._stage is Stage.READY:
                self._meeting.look(now, self._news.peers)
            self._staging.look(now)
            self._report(now)
            self._log.flush()
            turn_s = _HURRIED_TURN_S if self._workload.hurried else _TURN_S
            self._wake.sleep(
                self._outputs(now), min(turn_s, self._reporter.wait_s(now), self._news.wait_s(now))
            )

    def last_words(self, text: str) -> None:
        """Into the node's log, whatever state we are in."""
        for line in text.splitlines():
            self._log.add(self._generation, None, line)
        self._log.flush()

    # -- look ------------------------------------------------------------------------------------------------

    def _mind_the_gap(self, now: float) -> None:
        """Eyes that were shut judge nothing: this process was stopped, or its whole machine, or a disk was."""
        gap = now - self._turned_at
        self._turned_at = now
        if gap > _GAP_S:
            self._tell(Message("agent.suspended", seconds=gap))
            self._workload.blink(now)
            self._busy_at += gap
            if self._first_done_at is not None:
                self._first_done_at += gap

    def _note_grace(self, grace: bool) -> None:
        if grace and not self._workload.grace:
            self._tell(Message("interruptions.grace"))
        self._workload.grace = grace

    @property
    def _terminated(self) -> bool:
        """Whether the job's processes have been told to end, and not to save."""
        return self._termination.final or (self._termination.at is not None and not self._workload.grace)

    def _take_in(self, now: float) -> None:
        self._mind_the_gap(now)
        self._termination.poll(now, self._wake, self._news.peers)
        self._reporter.signalled(self._termination.signal)
        self._crew.terminated = self._terminated
        self._gpus.poll(now)
        with contained("shared memory"):
            if self._kept.restore(now, self._workload._reinstall):  # noqa: SLF001
                self._tell(Message("agent.shared_memory_removed"))
        exits = self._workload.poll(now, self._generation, self._news.peers, signalled=self._wake.save)
        self._reporter.changed |= self._workload.changed
        self._workload.changed = False
        if exits or self._unrecorded or self._record_held:
            self._record(exits)
        if self._leaving is None:
            self._crew.warm_up()  # again, should it have died: its imports take longer than any supervisor
        electing = self._stage is Stage.READY and self._generation == 1 and self._news.go is None
        leaving = self._done is not None or self._wake.save or self._wake.terminated
        control = self._news.control
        first = control is not None and control.members[:1] == (self.me.node,)
        restoring = first and self._stage is Stage.CLEARING and bool(self.config.job.command)
        self._news.refresh(now, peers_matter=electing or leaving or restoring)

    def _situation(self, now: float) -> Situation:
        crew, news, job = self._crew, self._news, self.config.job
        outlook = self._workload.outlook
        if self._stage is Stage.STARTED and done_code(outlook.codes) is not None:
            self._busy_at = now
        if self._first_done_at is None and (
            self._done is not None or any(beat.done_code is not None for beat in news.peers.values())
        ):
            self._first_done_at = now
        return Situation(
            node=self.me.node,
            index=self.me.index,
            attempt=self.attempt,
            generation=self._generation,
            nodes=job.nodes,
            spares=job.spare_nodes,
            stage=self._stage,
            control=news.control,
            go=news.go,
            peers=news.peers,
            alive=outlook.alive,
            codes=outlook.codes,
            custom=outlook.custom,
            follows=outlook.follows,
            save_signal=self._wake.save or outlook.save_due,
            terminated=self._termination.final,
            sigterm_s=None if self._termination.at is None else now - self._termination.at,
            hopeless=crew.hopeless,
            unfit=self._unfit,
            misconfigured=self._preflight.misconfigured,
            compares=not self._meeting.comparison.over,
            misfits=self._meeting.comparison.bad,
            ready_s=now - self._stage_at,
            since_done_s=0.0 if self._first_done_at is None else now - self._first_done_at,
            unattended_s=now - max(self._busy_at, news.supervisor_moved_at),
            orphan_s=self.config.supervisor.orphan_s,
        )

    @property
    def _unfit(self) -> str:
        """Why this node must not train, "" when nothing is known against it."""
        return self._preflight.unfit or self._cut_off or self._meeting.comparison.unfit or self._gpus_unfit

    @property
    def _gpus_unfit(self) -> str:
        """Before the first start, a GPU fault counts like a failed preflight check.

        Later the agent stays and the supervisor replaces the node: a member that left would take its peers along.
        """
        if self._generation > 1 or self._news.go is not None or not self._preflight.over:
            return ""
        return join([fault.message for fault in self._reporter.beat.gpu_faults])

    # -- act -------------------------------------------------------------------------------------------------

    def _keep_evidence(self, now: float) -> None:
        """Look at the workers as ordered, or after a crash, before anything ends them."""
        if self._stage is Stage.STARTED:
            self._evidence.glance(self._workload.watched, self._started, now)
        control = None if self._wake.terminated else self._news.control
        self._reporter.orders_done(
            [
                *self._evidence.turn(now),
                *self._evidence.obey(control, self._workload.watched, self._started, now),
            ]
        )

    def _act(self, action: Action, now: float) -> None:
        ends = isinstance(action, Prepare | Leave) and not self._terminated
        if ends and ((self._workload.watched and self._evidence.holds(now)) or self._workload.writing(now)):
            return  # the next turn comes to the same action
        match action:
            case Wait(done=done):
                if done is not None and self._done is None:
                    self._tell(Message("agent.waiting_for_peers", code=done))
                self._done = done
            case Prepare(generation=generation):
                self._prepare(generation, now)
            case Compare(nodes=nodes):
                self._meeting.compare(nodes, self._news.peers)
            case Elect(members=members):
                self._elect(members)
            case Start(go=go):
                self._start(go, now)
            case Save(pause=pause):
                self._workload.ask_to_save(now, pause=pause)
            case Leave(why=why, code=code):
                self._tell(Message("agent.exiting", reason=why, code=int(code)))
                self._leaving = action
                self._workload.end()
            case other:
                assert_never(other)
        self._hand_over_orders()

    def _prepare(self, generation: int, now: float) -> None:
        self._tell(Message("agent.preparing", generation=generation))
        self._generation = generation
        self._done = self._first_done_at = None
        self._meeting.let_go()
        self._meeting.end()
        self._workload.cold = ""
        self._workload.end(warm_for=generation if self._may_be_warm else 0)
        self._enter(Stage.CLEARING, now)

    @property
    def _may_be_warm(self) -> bool:
        control = self._news.control
        return control is not None and control.warm and self.me.node in control.members

    def _clear_again(self, now: float) -> None:
        """A warm restart was given up, so the processes that it had kept must go too."""
        self._cleared = 0
        self._meeting.let_go()
        self._enter(Stage.CLEARING, now)

    def _clear(self, now: float) -> None:
        """On the way to READY: everything of the last generation gone, the warm process there, a port held."""
        if self._leaving is not None:
            return
        if self._cleared < self._generation:
            if not self._workload.over():
                return
            self._cleared = self._generation
            if self._record_held:
                self._write_exits()
            self._workload.clear()
            self._unrecorded = False
            remove_pages(self.run, self.me.node, but=page_directory(self.run, self.attempt, self._generation))
            self._gpus.check(now)
        parked = self._workload.parked
        prepared = self._workload.prepare(self._generation, now)
        if parked != self._workload.parked:
            self._clear_again(now)
        elif prepared and self._crew.ready and self._preflight.over and not self._gpus.checking:
            self._meeting.hold()
            self._enter(Stage.READY, now)

    def _elect(self, members: tuple[str, ...]) -> None:
        if not self._meeting.agree(members, self._news.peers):
            return  # a probe is on its way; the next turn comes to the same action
        master, port = self._meeting.link.address, self._meeting.port
        go = Go(attempt=self.attempt, generation=1, members=members, master=master, port=port)
        if create_go(self.run, go):
            self._tell(Message("agent.first_generation", nodes=", ".join(members)))
            self._news.go = go

    def _start(self, go: Go, now: float) -> None:
        if not self._crew.ready:  # the warm process died while it waited
            return
        self._cut_off = self._meeting.start(go.master)
        if self._cut_off:
            return  # the next turn leaves, with this as the reason
        if go.members[0] == self.me.node and self._meeting.port != go.port:
            if self._misled < self._generation:
                self._misled = self._generation
                self._tell(Message("agent.port_not_held", address=go.master, port=go.port))
            return
        self._enter(Stage.STARTED, now)
        self._started = self._generation
        launch = Launch(
            go=go,
            control=self._news.control,
            run_dir=self.run.path,
            node=self.me.node,
            ranks_per_node=self.config.job.ranks_per_node if self.config.job.launch_mode == "rank" else 1,
            pages=make_page_directory(self.run, self.attempt, self._generation),
            link=self._meeting.link,
            log=self._log,
            cpus=self._cpus,
            threads=threads_of(self.config, os.environ, self._cpus),
        )
        self._workload.start(launch, self._meeting.hand_over(), now)

    def _hand_over_orders(self) -> None:
        first = next((worker for worker in self._workload.watched if worker.rank == 0), None)
        if first is None:
            return
        done, trouble = self._handover.give(self._news.control, first, (self.attempt, self._started))
        if trouble:
            self._tell(Message("agent.commands_failed", error=trouble))
        self._reporter.orders_done(done)

    # -- report ----------------------------------------------------------------------------------------------

    def _record(self, exits: Sequence[WorkerExit]) -> None:
        for item in exits:
            self._log.add(self._started, None, item.summary)
        if exits:
            self._reporter.changed = True
        if done_code(tuple(item.code for item in exits if not item.ordered)) is None:
            self._evidence.crashed(self._started, time.monotonic())
            self._gpus.check(time.monotonic())
        # The supervisor waits for the record. A GPU fault must reach it first, to be the cause of this failure.
        self._record_held = not self._gpus.settled(time.monotonic())
        if not self._record_held:
            self._write_exits()

    def _write_exits(self) -> None:
        self._record_held = False
        asked = self._wake.save or self._workload.outlook.save_due or self._termination.at is not None
        exits = tuple(
            replace(item.masked(self._log.mask), unrequested=item.code == ExitCode.SAVED and not asked)
            for item in self._workload.exits
        )
        try:
            write_exits(self.run, self.attempt, self._started, self.me.node, exits)
        except OSError as error:  # a full disk may be what ended them: try again each turn
            if not self._unrecorded:
                self._tell(Message("agent.exit_record_failed", error=error))
            self._unrecorded = True
        else:
            self._unrecorded = False

    def _report(self, now: float) -> None:
        report_failures(self._tell)
        network = (
            {} if self._stage is Stage.STARTED else self._meeting.facts()
        )  # workers need the beat's room
        if network or "network" in self._reporter.beat.health:
            self._reporter.health("network", network)
        if self._meeting.comparison.began and self._stage is Stage.READY:
            self._reporter.health("comparison", {"began": True})
        if self._unfit and self._leaving is not None:
            self._reporter.health(UNFIT, {"why": clip(self._unfit, 300)})
        if self._wake.save and self._workload.outlook.save_due:
            self._reporter.health(SAVE_DUE, {"signal": "USR1"})
        if self._preflight.health:
            self._reporter.health("preflight", self._preflight.health)
        if self._staging.health:
            self._reporter.health("stage", self._staging.health)
        if self._log.limit.exceeded:
            report = {"omitted_bytes": self._log.limit.omitted, "files": self._log.own_files}
            self._reporter.health(RUNAWAY_OUTPUT, report)
        if self._workload.cold and self._stage is not Stage.STARTED:
            self._reporter.health(
                COLD, cold_report(self._generation, edited(self._workload.cold, self._log.mask))
            )
        self._reporter.gpu_faults(self._gpus.faults(now))
        self._reporter.say(
            phase=self._phase(),
            generation=self._generation,
            ready_for=self._generation if self._stage is Stage.READY else 0,
            address=self._meeting.link.address,
            port=self._meeting.port,
            done=self._done,
        )
        if self._reporter.wait_s(now) <= 0:
            self._write_beat(now)

    def _write_beat(self, now: float, *, last: bool = False) -> None:
        # The ends of an older generation's workers are ours to order, and must not pass for this one's.
        nothing = Report(launched=self.config.job.launch_mode != "rank")
        report = self._workload.report(now) if self._started == self._generation else nothing
        workers = tuple(
            replace(item, save_error=self._log.mask(item.save_error)) if item.save_error else item
            for item in report.workers
        )
        self._reporter.send(
            replace(report, workers=workers, parked=self._workload.parked), self._workload.usual(), now
        )
        self._news._announce(self._reporter.beat, now, last=last)  # noqa: SLF001

    def _phase(self) -> AgentPhase:
        if self._done is not None or self._leaving is not None:
            return AgentPhase.LEAVING
        match self._stage:
            case Stage.CLEARING:
                return AgentPhase.STARTING
            case Stage.READY:
                return AgentPhase.READY
            case Stage.STARTED:
                crashed = done_code(self._workload.outlook.codes) is None
                return AgentPhase.WAITING if crashed else AgentPhase.RUNNING
            case other:
                assert_never(other)

    def _left(self, leave: Leave) -> int:
        """The last words: they stay in the beat for whoever waits for us."""
        self._done = leave.code
        self._meeting.let_go()
        self._meeting.end()
        self._measuring.end()
        self._staging.end()
        self._snapshots.end()
        self._preflight.end()
        self._gpus.end()
        self._workload.wind_up(leave.code)
        if self._record_held:
            self._write_exits()
        now = time.monotonic()
        self._report(now)
        self._write_beat(now, last=True)
        self._workload.close()
        remove_pages(self.run, self.me.node)
        self._log.close()
        return leave.code

    def _tell(self, text: str) -> None:
        self._note(text)
        self._reporter.note(edited(text, self._log.mask))

    def _note(self, text: str) -> None:
        self._log.add(self._generation, None, text)

    # -- the loop's small parts --------------------------------------------------------------------------------

    def _enter(self, stage: Stage, now: float) -> None:
        self._stage, self._stage_at = stage, now

    def _outputs(self, now: float) -> Iterator[int]:
        """Whose news ends the sleep: the warm process, and workers that write.

        A launcher's lines are in order anyway, so a few of them wait for the next turn instead of costing one each.
        """
        if self._crew.descriptor is not None:
            yield self._crew.descriptor
        for worker in self._crew.workers.values():
            if worker.output.open and (not worker.stand_in or now - worker.output.loud_at < _LOUD_S):
                yield worker.output.reader
