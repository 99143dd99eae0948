"""Executes the actions of `decide`, which take a node through CLEARING, READY and STARTED in each generation."""

import os
import time
from dataclasses import dataclass, replace
from typing import assert_never

from ciuic.agent.decide import Action, Compare, Elect, Leave, Prepare, Save, Stage, Start, Wait, done_code
from ciuic.agent.identity import Identity
from ciuic.agent.inbox import Inbox
from ciuic.agent.network import choose_link
from ciuic.agent.runtime.program import ProgramRunner
from ciuic.agent.runtime.reporting import NodeReporter
from ciuic.agent.runtime.services import NodeServices
from ciuic.agent.startup.rendezvous import Rendezvous
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.code import EDITED
from ciuic.formats.protocol.control import Go, create_go
from ciuic.formats.protocol.heartbeat import UNFIT
from ciuic.formats.protocol.warm import COLD, cold_report
from ciuic.messages import Message, join
from ciuic.messages.compose import clip, edited
from ciuic.states import AgentPhase

_NAMED_EDITS = 4


@dataclass(kw_only=True)
class Generation:
    """The state that a restart resets."""

    number: int
    stage_at: float
    stage: Stage = Stage.CLEARING
    cleared: bool = False  # the processes of the previous generation are gone
    done_code: int | None = None  # with which the agent exits once its peers are done
    wrong_port_reported: bool = False

    def enter(self, stage: Stage, now: float) -> None:
        self.stage, self.stage_at = stage, now


class Lifecycle:
    """Moves this node from one generation to the next. `exit_code` is set once the agent is leaving."""

    def __init__(
        self,
        run: RunDir,
        attempt: int,
        config: RunConfig,
        me: Identity,
        *,
        inbox: Inbox,
        program: ProgramRunner,
        services: NodeServices,
        reporter: NodeReporter,
    ) -> None:
        self._run, self._attempt, self._node = run, attempt, me.node
        self._inbox, self._program, self._services, self._reporter = inbox, program, services, reporter
        self.generation = Generation(number=1, stage_at=time.monotonic())
        self.exit_code: int | None = None
        self._network_error = ""
        self._may_elect = me.index <= config.job.spare_nodes  # those before it may leave
        environment = {**os.environ, **config.job.environment_on(os.environ)}
        link = choose_link(local=me.local, wanted=config.node.interface, environment=environment)
        self.rendezvous = Rendezvous(
            run.attempt(attempt),
            config,
            me,
            services.environment,
            link,
            tell=reporter.notify,
            note=reporter.log,
        )
        if link.reason:
            reporter.log(f"network: {link.reason}")
        if link.note:
            reporter.notify(link.note)

    @property
    def before_first_start(self) -> bool:
        return self.generation.number == 1 and self._inbox.go is None

    @property
    def unfit(self) -> str:
        """Why this node must not train, or "".

        A GPU fault counts only before the first start. Later the supervisor replaces the node, because a member
        that left would take its peers along.
        """
        preflight = self._services.preflight
        reason = preflight.unfit or self._network_error or self.rendezvous.comparison.unfit
        if not reason and self.before_first_start and preflight.over:
            return join([fault.message for fault in self._reporter.heartbeat.beat.gpu_faults])
        return reason

    def execute(self, action: Action, now: float) -> None:
        """An action that is not possible yet is skipped; the next iteration decides on it again."""
        if isinstance(action, Prepare | Leave) and self._program.delays_kill(now):
            return
        match action:
            case Wait(done=done):
                if done is not None and self.generation.done_code is None:
                    self._reporter.notify(Message("agent.waiting_for_peers", code=done))
                self.generation.done_code = done
            case Prepare(generation=generation):
                self._prepare(generation, now)
            case Compare(nodes=nodes):
                self.rendezvous.compare(nodes, self._inbox.peers)
            case Elect(members=members):
                self._elect(members)
            case Start(go=go):
                self._start(go, now)
            case Save(pause=pause):
                self._program.workload.ask_to_save(now, pause=pause)
            case Leave(why=why, code=code, finished=finished):
                self._reporter.notify(Message("agent.exiting", reason=why, code=int(code)))
                self.exit_code = code
                self._program.leave(finished=finished)
            case other:
                assert_never(other)
        self._program.forward_commands(self._inbox.control)

    def advance(self, now: float) -> None:
        """Continue the work that earlier actions have begun."""
        if self._program.workload.parked and not self._warm_restart_allowed:
            self._program.workload.end()
            self._clear_again(now)
        if self.generation.stage is Stage.CLEARING and self.exit_code is None:
            self._clear(now)
        if self._inbox.go is not None and not self.rendezvous.awaits_comparison:  # on a spare too
            self.rendezvous.end()
        elif self.generation.stage is Stage.READY and self.exit_code is None:
            self.rendezvous.poll(now, self._inbox.peers)

    def _prepare(self, number: int, now: float) -> None:
        self._reporter.notify(Message("agent.preparing", generation=number))
        self.generation = Generation(number=number, stage_at=now)
        self._reporter.generation = number
        self.rendezvous.release_port()
        self.rendezvous.end()
        self._program.workload.cold = ""
        self._program.workload.end(warm_for=number if self._warm_restart_allowed else 0)

    @property
    def _warm_restart_allowed(self) -> bool:
        control = self._inbox.control
        return control is not None and control.warm and self._node in control.members

    def _clear(self, now: float) -> None:
        """Become READY once the old processes are gone, the fork server is up and the checks are complete."""
        generation, workload = self.generation, self._program.workload
        if not generation.cleared:
            if not workload.over():
                return
            generation.cleared = True
            self._program.clear(generation.number)
            self._services.gpus.check(now, idle=True)
        parked = workload.parked
        prepared = workload.prepare(generation.number, now) & self._code_is_checked()
        if parked != workload.parked:
            self._clear_again(now)
        elif prepared and self._program.group.ready and self._services.checks_complete:
            self.rendezvous.reserve_port()
            generation.enter(Stage.READY, now)

    def _code_is_checked(self) -> bool:
        """By the first node, without which no other starts."""
        members = self._inbox.control.members if self._inbox.control else ()
        leads = members[0] == self._node if members else self._may_elect
        program = self._program
        return not leads or program.workload.code.check(self.generation.number, program.group.environment)

    def _clear_again(self, now: float) -> None:
        """A warm restart was given up, so the processes that it had kept must go too."""
        self.generation.cleared = False
        self.rendezvous.release_port()
        self.generation.enter(Stage.CLEARING, now)

    def _elect(self, members: tuple[str, ...]) -> None:
        if self._program.workload.code.edited or not self.rendezvous.agree(members, self._inbox.peers):
            return
        master, port = self.rendezvous.link.address, self.rendezvous.port
        go = Go(attempt=self._attempt, generation=1, members=members, master=master, port=port)
        if create_go(self._run, go):
            self._reporter.notify(Message("agent.first_generation", nodes=", ".join(members)))
            self._inbox.go = go

    def _start(self, go: Go, now: float) -> None:
        if not self._program.group.ready:  # the fork server has died meanwhile
            return
        self._network_error = self.rendezvous.start(go.master)
        if self._network_error:
            return  # the node is now unfit, and leaves in the next iteration
        if go.members[0] == self._node and self.rendezvous.port != go.port:
            if not self.generation.wrong_port_reported:
                self.generation.wrong_port_reported = True
                self._reporter.notify(Message("agent.port_not_held", address=go.master, port=go.port))
            return
        self.generation.enter(Stage.STARTED, now)
        self._program.start(
            go, self._inbox.control, self.rendezvous.link, self.rendezvous.take_listener(), now
        )

    def publish(self) -> None:
        heartbeat, number, stage = self._reporter.heartbeat, self.generation.number, self.generation.stage
        network = {} if stage is Stage.STARTED else self.rendezvous.facts()  # workers need the space
        if network or "network" in heartbeat.beat.health:
            heartbeat.health("network", network)
        if self.rendezvous.comparison.began and stage is Stage.READY:
            heartbeat.health("comparison", {"began": True})
        if self.exit_code is not None and self.unfit:
            heartbeat.health(UNFIT, {"why": clip(edited(self.unfit, self._reporter.mask), 300)})
        if (reason := self._program.workload.cold) and stage is not Stage.STARTED:
            heartbeat.health(COLD, cold_report(number, edited(reason, self._reporter.mask)))
        if edits := self._program.workload.code.edited:
            names = [self._reporter.mask(name)[-120:] for name in edits[:_NAMED_EDITS]]
            heartbeat.health(EDITED, {"files": names, "count": len(edits)})
        beat = replace(
            heartbeat.beat,
            phase=self._phase(),
            generation=number,
            ready_for=number if stage is Stage.READY and not edits else 0,
            address=self.rendezvous.link.address,
            port=self.rendezvous.port,
            done_code=self.generation.done_code,
        )
        heartbeat.update(beat)

    def _phase(self) -> AgentPhase:
        if self.generation.done_code is not None or self.exit_code is not None:
            return AgentPhase.LEAVING
        match self.generation.stage:
            case Stage.CLEARING:
                return AgentPhase.STARTING
            case Stage.READY:
                return AgentPhase.READY
            case Stage.STARTED:
                crashed = done_code(self._program.workload.outlook.codes) is None
                return AgentPhase.WAITING if crashed else AgentPhase.RUNNING
            case other:
                assert_never(other)

    def close(self) -> None:
        self.generation.done_code = self.exit_code
        self.rendezvous.release_port()
        self.rendezvous.end()
