"""The agent's main loop: poll, decide, act, report. The rules are in `decide`, the state is in `runtime`."""

import time

from ciuic.agent.decide import Action, Leave, Situation, Stage, Wait, awaited, decide, done_code
from ciuic.agent.identity import Identity
from ciuic.agent.inbox import Inbox
from ciuic.agent.runtime.lifecycle import Lifecycle
from ciuic.agent.runtime.program import ProgramRunner
from ciuic.agent.runtime.reporting import NodeReporter
from ciuic.agent.runtime.services import NodeServices
from ciuic.agent.runtime.timers import WaitTimers
from ciuic.agent.wakeup import Wake
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.slurm.scheduler.platform import current
from ciuic.states import ExitCode, Phase

_POLL_S = 0.1
_URGENT_POLL_S = 0.01
_SUPERVISOR_READS = 30  # of its heartbeat, in the time for which it may be missing


class Agent:
    """Runs one node's workers through all generations of an attempt, and reports on them to the supervisor."""

    def __init__(self, run: RunDir, attempt: int, config: RunConfig, me: Identity) -> None:
        self.run, self.attempt, self.config, self.me = run, attempt, config, me
        self._signals = Wake()
        self._timers = WaitTimers(time.monotonic())
        self._reporter = reporter = NodeReporter(run, attempt, config, me)
        self._inbox = inbox = Inbox(
            run,
            attempt,
            local=me.local,
            tell=reporter.notify,
            agents=config.job.nodes + config.job.spare_nodes,
            supervisor_s=config.supervisor.orphan_s / _SUPERVISOR_READS,
        )
        self._services = services = NodeServices(run, attempt, config, me, reporter)
        self._program = program = ProgramRunner(
            run, attempt, config, me, signals=self._signals, services=services, reporter=reporter
        )
        self._lifecycle = Lifecycle(
            run, attempt, config, me, inbox=inbox, program=program, services=services, reporter=reporter
        )

    def work(self) -> int:
        """Run until the attempt is over on this node, and return the exit code."""
        self._signals.catch_signals()
        self._reporter.start()
        while True:
            now = time.monotonic()
            self._poll(now)
            action = self._decide(now)
            self._act(action, now)
            if self._lifecycle.exit_code is not None and self._program.over():
                return self._close(self._lifecycle.exit_code)
            self._report(now)
            self._sleep(now)

    def last_words(self, text: str) -> None:
        """Write a fatal error to the node's log."""
        for line in text.splitlines():
            self._reporter.log(line)
        self._reporter.node_log.flush()

    def _poll(self, now: float) -> None:
        """Read the state of the GPUs, the workers, the supervisor and the peers."""
        generation = self._lifecycle.generation.number
        if suspended_s := self._timers.advance(now):
            self._reporter.notify(Message("agent.suspended", seconds=suspended_s))
            self._program.workload.reset_after_suspension(now)  # that time must not count as a hang
        self._services.gpus.poll(now)
        self._program.poll(now, generation, self._inbox.peers)
        if self._lifecycle.exit_code is None:
            self._program.group.start_server()  # at once if it has died: its imports would delay a restart
        self._inbox.refresh(now, peers_matter=self._waits_for_peers())
        self._program.collect_evidence(now, generation, self._inbox.control)

    def _waits_for_peers(self) -> bool:
        generation, control = self._lifecycle.generation, self._inbox.control
        electing = generation.stage is Stage.READY and self._lifecycle.before_first_start
        leaving = generation.done_code is not None or self._signals.save or self._signals.terminated
        first = control is not None and control.members[:1] == (self.me.node,)
        restoring = first and generation.stage is Stage.CLEARING and bool(self.config.job.command)
        return electing or leaving or restoring

    def _decide(self, now: float) -> Action | None:
        """The next action; None if the agent is already leaving, or a snapshot must reach the disk first."""
        if self._lifecycle.exit_code is not None:
            return None
        situation = self._situation(now)
        self._program.set_grace(situation.grace)
        self._inbox.expect(awaited(situation), now)
        action = decide(situation)
        if (
            isinstance(action, Leave)
            and action.finished
            and self._program.awaits_verdict(now, situation.orders)
        ):
            action = Wait(done=action.code)
        flushing = self._services.snapshots.delays_action(
            situation, action, self._lifecycle.rendezvous.link, now
        )
        return None if flushing else action

    def _situation(self, now: float) -> Situation:
        generation, comparison = self._lifecycle.generation, self._lifecycle.rendezvous.comparison
        inbox, outlook, termination = self._inbox, self._program.workload.outlook, self._program.termination
        busy = generation.stage is Stage.STARTED and done_code(outlook.codes) is not None
        peers = {node: inbox.peers[node] for node in current(inbox.peers)} if self.me.joined else inbox.peers
        done = generation.done_code is not None or any(beat.done_code is not None for beat in peers.values())
        workers = self._program.workload.watched
        overdue = self._timers.step_overdue(
            generation.number,
            max((worker.position.step for worker in workers), default=0),
            saving=not workers or any(worker.reading.phase is Phase.SAVE for worker in workers),
        )
        return Situation(
            node=self.me.node,
            index=self.me.index,
            attempt=self.attempt,
            generation=generation.number,
            nodes=self.config.job.nodes,
            spares=self.config.job.spare_nodes,
            stage=generation.stage,
            control=inbox.control,
            go=inbox.go,
            peers=peers,
            alive=outlook.alive,
            codes=outlook.codes,
            custom=outlook.custom,
            follows=outlook.follows,
            save_signal=self._program.signalled or outlook.save_due,
            terminated=termination.final,
            sigterm_s=None if termination.at is None else now - termination.at,
            hopeless=self._program.group.hopeless,
            unfit=self._lifecycle.unfit,
            misconfigured=self._services.preflight.misconfigured,
            compares=not comparison.over,
            misfits=comparison.bad,
            ready_s=now - generation.stage_at,
            since_done_s=self._timers.since_done_s(generation.number, done=done),
            unattended_s=min(self._timers.idle_s(busy=busy), now - inbox.supervisor_moved_at),
            orphan_s=self.config.supervisor.orphan_s,
            overdue=overdue,
            unfinished=outlook.unfinished,
        )

    def _act(self, action: Action | None, now: float) -> None:
        if action is not None:
            self._lifecycle.execute(action, now)
        self._lifecycle.advance(now)
        if self._lifecycle.exit_code is None:
            self._services.advance(now)

    def _report(self, now: float, *, last: bool = False) -> None:
        """Let each part update the heartbeat, and write it if it is due."""
        self._reporter.publish()
        self._program.publish()
        self._lifecycle.publish()
        self._services.publish(now)
        if last or self._reporter.heartbeat.wait_s(now) <= 0:
            report = self._program.report(self._lifecycle.generation.number, now)
            self._reporter.write_heartbeat(report, self._program.workload.usual(), now)
            self._inbox.announce(self._reporter.heartbeat.beat, now, last=last)
        self._reporter.node_log.flush()

    def _sleep(self, now: float) -> None:
        poll_s = _URGENT_POLL_S if self._program.workload.hurried else _POLL_S
        seconds = min(poll_s, self._reporter.heartbeat.wait_s(now), self._inbox.wait_s(now))
        self._signals.sleep(self._program.descriptors(now), seconds)

    def _close(self, code: int) -> int:
        """Stop every part. The last heartbeat holds the exit code, for which the peers wait."""
        self._lifecycle.close()
        self._services.close()
        self._program.finish(code)
        self._report(time.monotonic(), last=True)
        self._program.close()
        self._reporter.node_log.close()
        # Slurm would start the jobs that wait for this one's success.
        return ExitCode.SAVED if code == ExitCode.FINISHED and not self._program.completed else code
