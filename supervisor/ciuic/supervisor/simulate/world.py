"""The simulation loop: training, faults, the supervisor's decisions and time accounting."""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import assert_never

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.integrity import CHECK_SHARE
from ciuic.formats.snapshots.records import Tier
from ciuic.messages import Message, code_of
from ciuic.states import JobState, RunState
from ciuic.supervisor.core.detect.stall import stalled_before
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import NodeSeen, Observation, QueueReading
from ciuic.supervisor.core.model.snapshots import distrust
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.simulate import observations
from ciuic.supervisor.simulate.cluster import Cluster
from ciuic.supervisor.simulate.controller import SimulatedSupervisor
from ciuic.supervisor.simulate.detection import notice_s
from ciuic.supervisor.simulate.distributions import Distribution
from ciuic.supervisor.simulate.faults import Fault, Faults, Streams
from ciuic.supervisor.simulate.ledger import Ledger, Loss, Segment, segment
from ciuic.supervisor.simulate.memory_costs import memory_costs
from ciuic.supervisor.simulate.memory_tier import MemoryTier
from ciuic.supervisor.simulate.scenario import HOUR_S, Kind, Scenario
from ciuic.supervisor.simulate.stalls import Outcome, Stalls

_JOB_ENDS_S = 5.0  # a job that is told to end: signals, epilogue, the queue's own record
_MOST_FAULTS = 3000  # of a replica: by then a longer time would tell the same
_TINY_S = 1e-6  # what sums of many floats may be off by
_TAKES_NODE = frozenset({Kind.NODE, Kind.SLOW})


@dataclass(kw_only=True)
class _Job:
    """The newest attempt's job. `ends_at` None: it runs. `lost_at`: when a node of it fell silent."""

    begun_at: float
    ends_at: float | None = None
    ends_as: JobState = JobState.ENDED_CANCELLED
    lost_at: dict[str, float] = field(default_factory=dict)


@dataclass(kw_only=True)
class Counts:
    """What happened, beside the time that it took."""

    faults: Counter[str] = field(default_factory=Counter)
    in_place: int = 0
    jobs: int = 1
    time_limits: int = 0
    gave_up: int = 0
    lemon_faults: int = 0
    excluded: set[str] = field(default_factory=set)
    most_in_repair: int = 0
    stalls: int = 0
    false_kills: int = 0
    resumes: Counter[Tier] = field(default_factory=Counter)
    flushes: int = 0


class SimulatedCluster:
    """Simulates one replica; call `run` once. Each advance of `now` is booked in `ledger`."""

    def __init__(
        self, scenario: Scenario, seed: int, turn: float = 0.0, *, keep_journal: bool = False
    ) -> None:
        self.scenario, self._streams = scenario, Streams(seed, turn)
        self.config = scenario.config
        self.pilot = SimulatedSupervisor(self.config, keep=keep_journal)
        self.faults = Faults(scenario, self._streams)
        self.stalls = Stalls(scenario, self._streams, self.pilot)
        self.cluster = Cluster(scenario.cluster, self.config.supervisor.exclude_share)
        self.ledger, self.counts = Ledger(), Counts()
        costs = memory_costs(scenario)
        self.memory = MemoryTier(scenario, costs) if costs else None
        self.trained_s = 0.0
        self.now = 0.0
        self.members: tuple[str, ...] = ()
        self._over = False
        self._interval_s = scenario.interval_s(self.config)
        self._at = (0, 0)
        self._alive: dict[str, NodeSeen] = {}
        self._job = _Job(begun_at=0.0)
        self._work_s = 0.0  # work that a resume keeps
        self._resume_step = 0
        self._planned_in_s = scenario.planned_every_h * HOUR_S
        self._next: Fault | None = None  # strikes before anything was trained
        self._notice: dict[tuple[Kind, float, bool], float] = {}
        self._reached = 0  # the step at which the last stretch of training ended

    def run(self) -> None:
        """From the first step to the end of the time, or of the trace, or until enough has happened."""
        self.pilot.begin(self.now)
        self.pilot.submit(do.Submit(attempt=1, reason=Message("policy.first_attempt")), self.now)
        nodes, _ = self.cluster.allocate(self.scenario.nodes, (), self.now, self.scenario.spares)
        self._start_job(1, nodes)
        self._trains()
        while not self._over and self.counts.faults.total() + self.counts.false_kills < _MOST_FAULTS:
            fault, self._next = self._next or self._train(), None
            if fault is not None:
                self._fail(fault)

    # --- training

    def _train(self) -> Fault | None:
        """Until something stops it; the fault if it was one. Planned stops and time limits are dealt with here."""
        wait_s = self.faults.wait(self.now, self.members)
        if wait_s is None:
            self._over = True
            return None
        limit_s = max(0.0, self._job.begun_at + self._job_limit_s() - self.now)
        planned_s = self._planned_in_s if self.scenario.planned_every_h else math.inf
        end_s = self.scenario.horizon_s - self.now
        length = min(wait_s, limit_s, planned_s, end_s)
        fails = length == wait_s
        trained_s, stalled = self._stall_within(length)
        self._planned_in_s -= trained_s + stalled.seconds
        self._spend(Loss.STALL, stalled.seconds)
        checks_s = trained_s * CHECK_SHARE if self.scenario.cross_check_s else 0.0
        self._spend(Loss.DETECTION, checks_s)
        self._pass(trained_s - checks_s, keeps_all=not (fails or stalled.kill))
        if self._over:
            return None
        if stalled.kill:
            self.counts.false_kills += 1
            self.pilot.fail(self._at, stalled.kill, stalled.kill.detected_s, self.now)
            self._recover(stalled.kill)
            return None
        if fails:
            return self.faults.strike(self.members)
        if length == planned_s:
            self._stop_as_planned()
        elif length == limit_s:
            self._reach_limit()
        return None

    def _stall_within(self, length: float) -> tuple[float, Outcome]:
        """Split this much time into training and stalls. It ends early with a stall that is taken for a hang."""
        stalls, trained_s, stalled_s = self.stalls, 0.0, 0.0
        while stalls.due_in_s < length - trained_s - stalled_s:
            trained_s += stalls.due_in_s
            self.counts.stalls += 1
            self._reached = self._step(
                trained_s * self._interval_s / (self._interval_s + self.scenario.checkpoint_cost)
            )
            passed_s = trained_s + stalled_s
            found = stalls.strike(self._window(()), self.now + passed_s, length - passed_s)
            stalled_s += found.seconds
            if found.kill:
                return trained_s, Outcome(seconds=stalled_s, kill=found.kill)
        stalls.due_in_s -= length - trained_s - stalled_s
        return length - stalled_s, Outcome(seconds=stalled_s)

    def _pass(self, length: float, *, keeps_all: bool) -> None:
        """Training of this length. Work since the last save is kept at a stop that saves, and at the end of the time."""
        part = self._split(length)
        step = self._step(part.durable_s)
        kept = part.durable_s + (part.open_s if keeps_all else 0.0)
        self._reached = self._step(part.durable_s + part.open_s)
        self.ledger.useful_s += kept
        self.ledger.lose(Loss.CHECKPOINT, part.stall_s)
        self.ledger.lose(Loss.SNAPSHOT, part.snapshot_s)
        self.ledger.lose(Loss.REPEATED, part.durable_s + part.open_s - kept)
        self.now += length
        self.trained_s += length
        self._work_s += kept
        if part.durable_s:
            self.pilot.saved(self._at, step, self.now)
        self._over = self.now >= self.scenario.horizon_s - _TINY_S

    def _split(self, length: float) -> Segment:
        if self.memory:
            return self.memory.train(length, self._work_s, self.members)
        return segment(length, self._interval_s, self.scenario.checkpoint_cost, self.scenario.checkpoint_lag)

    def _save(self) -> None:
        self._spend(Loss.CHECKPOINT, self.scenario.checkpoint_cost)
        self.pilot.saved(self._at, self._step(), self.now)
        if self.memory:
            self.memory.saved(self._work_s)

    def _stop_as_planned(self) -> None:
        """People save, stop, do their work, and start again."""
        self._planned_in_s = self.scenario.planned_every_h * HOUR_S
        self._save()
        self._draw(Loss.PLANNED, self.scenario.planned)
        self._resume_step = self._step()

    def _reach_limit(self) -> None:
        """The job's time limit: the workers save and leave, and a new job goes on."""
        self.counts.time_limits += 1
        self._save()
        verdict = self.pilot.judge(observations.saved(self._window(())), self.now)
        self._job.ends_at, self._job.ends_as = self.now + _JOB_ENDS_S, JobState.ENDED_FAILED
        self.pilot.fail(self._at, verdict, 0.0, self.now)
        self._recover(verdict)

    def _job_limit_s(self) -> float:
        if self.scenario.downtime:
            return math.inf
        job = self.config.job
        return job.time_limit_min * 60.0 - job.signal_before_limit_s

    # --- a fault and its answer

    def _fail(self, fault: Fault) -> None:
        """From the fault until training goes on."""
        self.counts.faults[fault.kind] += 1
        self.counts.lemon_faults += fault.nodes[0] in self.faults.lemons
        detected_s = self._detect(fault)
        if self.scenario.downtime:
            self._revive(Loss.DOWNTIME, self.scenario.downtime)
            return
        calm = self._window(fault.nodes)
        verdict = self.pilot.judge(
            observations.failing(calm, fault.kind, fault.nodes, self._age(fault.kind)), self.now
        )
        assert verdict.failed, verdict
        if fault.kind in _TAKES_NODE:
            for node in fault.nodes:
                self._lose(node)
            if len(self.members) == len(fault.nodes):
                self._job.ends_at, self._job.ends_as = self.now, JobState.ENDED_NODE
        self.pilot.fail(self._at, verdict, detected_s, self.now)
        self._recover(verdict)
        if fault.kind is Kind.CRASH and not self._over and self._next is None:
            self._relapse(fault)

    def _detect(self, fault: Fault) -> float:
        """Let the time pass until the failure is known."""
        law: Distribution | None = getattr(self.scenario.detect, fault.kind)
        if law is None:
            late_s = self._streams["ticks"].random() * (
                self.config.monitor.beat_s + self.config.supervisor.tick_s
            )
            seconds = self._age(fault.kind) + late_s
            if fault.kind in _TAKES_NODE and len(self.members) == len(fault.nodes):
                seconds += self.scenario.node_timeout
        else:
            seconds = law.draw(self._streams["detect"])
        if fault.kind is Kind.SDC and self.scenario.cross_check_s:  # all since the last check is void
            seconds = min(seconds, self.scenario.cross_check_s / CHECK_SHARE)
        if fault.kind is Kind.SLOW:  # the others wait for it, and still get somewhere
            self._spend(Loss.SLOW, seconds * self.scenario.slow_share)
        else:
            self._spend(Loss.DETECTION, seconds)
        return seconds

    def _age(self, kind: Kind) -> float:
        """Age (s) at which the real judgement sees this kind of fault."""
        history, usual_s, step = self.pilot.history, self.stalls.usual_s, self._current_step()
        key = (kind, usual_s, kind is Kind.HANG and stalled_before(history, step))
        if key not in self._notice:
            alone = len(self.members) == 1
            self._notice[key] = notice_s(kind, self.config, history, usual_s, alone=alone, step=step)
        return self._notice[key]

    def _lose(self, node: str) -> None:
        self._alive.pop(node, None)
        self.cluster.lose(node, self.now + self.scenario.repair.draw(self._streams["repair"]))
        self._job.lost_at[node] = self.now
        self.counts.most_in_repair = max(self.counts.most_in_repair, self.cluster.in_repair(self.now))

    def _relapse(self, fault: Fault) -> None:
        """What was wrong with the node may still be wrong, if it is used again."""
        chance = self.scenario.relapse
        if chance and fault.nodes[0] in self.members and self._streams["relapse"].random() < chance:
            self._next = fault
            if self.memory:  # a snapshot from which no step succeeds is not used again
                self.memory.discard()

    def _recover(self, verdict: Verdict) -> None:
        """Do what the real decisions say until the run trains again, or a fault strikes its restart."""
        while not self._over:
            before = self.now
            for action in self.pilot.decide(self._poll(), verdict, self.now):
                if self._carry_out(action):
                    return
                if isinstance(action, do.Flush):  # it has ended, and so has the wait that comes with it
                    break
            history = self.pilot.history
            if history.state.final and history.newest is not None and history.newest.ended is not None:
                self._draw(Loss.STOPPED, self.scenario.person)
                self.pilot.resume(self.now)
            elif self.now == before:
                self._spend(self._waiting(""), self.config.supervisor.tick_s)

    def _carry_out(self, action: do.Action) -> bool:
        """True when this has brought the run back."""
        match action:
            case do.Prepare():
                self._restart(action)
                return True
            case do.Submit():
                self._submit(action)
                return True
            case do.Cancel():
                self.pilot.cancel(action, self.now)
                self._end_job()
            case do.Wait():
                self._wait(action)
            case do.Flush():
                self._flush(action)
            case do.TakeEvidence():
                pass  # the wait that comes with it is the time that it takes
            case do.SetState() | do.Tell() | ev.AttemptEnded():
                self.counts.gave_up += isinstance(action, do.SetState) and action.state is RunState.FAILED
                self.pilot.record(action, self.now)
            case do.PassOn():  # a profile of a slow run: nobody here has time to lose by it
                pass
            case (
                ev.GenerationWent()
                | ev.ColdRestart()
                | do.DropSpares()
                | do.SaveAndLeave()
                | do.Answer()
                | ev.BoundsSet()
                | do.Reconfigure()
            ):
                raise AssertionError(f"nobody asked for {action}")
            case _:
                assert_never(action)
        return False

    def _restart(self, action: do.Prepare) -> None:
        """A new generation in the same job."""
        self.counts.in_place += 1
        self.pilot.prepare(action, self.now)
        self._at, self.members = (action.attempt, action.generation), action.members
        self._revive(Loss.RESTART, self.scenario.restart)

    def _flush(self, action: do.Flush) -> None:
        """The agents get the order, write their snapshot as a checkpoint, and report it."""
        assert self.memory is not None
        snapshot = self.memory.unsaved(self._alive)
        assert snapshot is not None
        self.counts.flushes += 1
        self.pilot.append(ev.FlushOrdered(attempt=action.attempt), self.now)
        messages_s = self.config.monitor.beat_s + self.config.supervisor.tick_s
        self._spend(Loss.FLUSH, self.memory.costs.flush_s + messages_s)
        self.memory.saved(snapshot.work_s)
        self.pilot.saved(self._at, self._step(snapshot.work_s - self._work_s), self.now, flushed=True)

    def _submit(self, action: do.Submit) -> None:
        """A new job: it waits in the queue, and for nodes that are in repair."""
        self.counts.jobs += 1
        self.counts.excluded |= set(action.exclude)
        self.pilot.submit(action, self.now)
        self._draw(Loss.QUEUE, self.scenario.queue)
        wanted, spares = self.scenario.nodes, self.scenario.spares
        nodes, wait_s = self.cluster.allocate(wanted, action.exclude, self.now, spares)
        if not nodes:  # Slurm can never start it: a person has to see that the exclusion is the reason
            self.counts.gave_up += 1
            self._draw(Loss.STOPPED, self.scenario.person)
            nodes, wait_s = self.cluster.allocate(wanted, (), self.now, spares)
        self._spend(Loss.NODES, wait_s)
        self._start_job(action.attempt, nodes)
        self._revive(Loss.START, self.scenario.start)

    def _start_job(self, attempt: int, nodes: tuple[str, ...]) -> None:
        """Its first generation takes the first nodes; the others are spares."""
        self._at, self.members = (attempt, 1), nodes[: self.scenario.nodes]
        if not self.scenario.downtime:
            self._alive = observations.agents(nodes, attempt)
        self._job = _Job(begun_at=self.now)
        if self.memory:
            self.memory.discard()

    def _revive(self, loss: Loss, law: Distribution) -> None:
        """Workers start and load; where faults strike restarts too, one may come before they train."""
        start_s = law.draw(self._streams["restart"])
        tier = self._choose_resume_point()
        loading, load_s = self._load(tier)
        fault_in_s = self.faults.wait(self.now, self.members) if self.scenario.exposed else None
        if fault_in_s is not None and fault_in_s < start_s + load_s:
            self._spend(loss, min(start_s, fault_in_s))
            self._spend(loading, max(0.0, fault_in_s - start_s))
            self._resume_step = self._step()
            self._reached = self._resume_step
            self._next = None if self._over else self.faults.strike(self.members)
            return
        self._spend(loss, start_s)
        self._spend(loading, load_s)
        self._trains(tier)

    def _choose_resume_point(self) -> Tier:
        """Work since the last checkpoint was booked as repeated: take back what the resume point holds of it."""
        if self.memory and distrust(self.pilot.history, self._at):
            self.memory.discard()
        tier, work_s = self.memory.resume(self.members) if self.memory else (Tier.DISK, self._work_s)
        self.ledger.useful_s += work_s - self._work_s
        self.ledger.lose(Loss.REPEATED, self._work_s - work_s)
        self._work_s = work_s
        self.counts.resumes[tier] += 1
        return tier

    def _load(self, tier: Tier) -> tuple[Loss, float]:
        disk_s = self.scenario.load.draw(self._streams["load"])  # always drawn: the stream stays in step
        if self.memory is None or tier is Tier.DISK:
            return Loss.LOAD, disk_s
        costs = self.memory.costs
        return Loss.RESTORE, costs.local_restore_s if tier is Tier.MEMORY else costs.peer_restore_s

    def _trains(self, tier: str = "") -> None:
        """The first step is done."""
        self._resume_step = self._reached = self._step()
        if self.scenario.downtime:
            return
        self.pilot.go(self._at, self.members, self.now)
        self.pilot.resumed(self._at, self._resume_step, self.now, tier)
        self.pilot.train(self._window(()), self.now)

    # --- the job, and time

    def _end_job(self) -> None:
        """It was cancelled. Nodes that answer nobody hold its end up until Slurm's time-out."""
        if self._job.ends_at is None:
            given_up = [at + self.scenario.node_timeout for at in self._job.lost_at.values()]
            self._job.ends_at = max([self.now + _JOB_ENDS_S, *given_up])

    def _dead(self) -> tuple[str, ...]:
        """Nodes that do not answer and that Slurm has not taken out of the job yet."""
        oldest = self.now - self.scenario.node_timeout
        return tuple(node for node, at in self._job.lost_at.items() if at > oldest)

    def _poll(self) -> Observation:
        job, ends_at = self._job, self._job.ends_at
        state = JobState.RUNNING
        if ends_at is not None:
            state = JobState.ENDING if self.now < ends_at else job.ends_as
        dead = self._dead() if state is JobState.ENDING else ()
        look = QueueReading(
            state=state,
            job_id=observations.JOB_ID,
            age_s=self.config.supervisor.queue_s / 2,
            nodes=dead,
            dead=dead,
        )
        return observations.whole(self._at, look, self.members, self._agents(), self._resume_step)

    def _agents(self) -> Iterable[NodeSeen]:
        """One member reports the snapshot for all: decisions ask only whether any holds a newer step."""
        snapshot = self.memory.unsaved(self._alive) if self.memory else None
        node = next((node for node in self.members if node in self._alive), None)
        if snapshot is None or node is None:
            return self._alive.values()
        step = self._step(snapshot.work_s - self._work_s)
        return (self._alive | {node: observations.holding(self._alive[node], step)}).values()

    def _window(self, hit: tuple[str, ...]) -> Observation:
        """The nodes concerned and two others, all well, after a step of this generation."""
        others = islice((node for node in self.members if node not in hit), 2)
        step = self._current_step()
        return observations.training(self._at, (*hit, *others), step, self._resume_step, self.stalls.usual_s)

    def _current_step(self) -> int:
        return max(self._reached, self._resume_step + 1)

    def _step(self, more_s: float = 0.0) -> int:
        """Number of the step at this much work after the last resume point."""
        return int((self._work_s + more_s) / self.scenario.step_s + 1e-9)

    def _wait(self, action: do.Wait) -> None:
        """Until the time that the decision named, or the end of the job."""
        ends_at = self._job.ends_at
        until = min(action.until, ends_at) if ends_at is not None and ends_at > self.now else action.until
        self._spend(self._waiting(action.reason), until - self.now)

    def _waiting(self, reason: str) -> Loss:
        if self.pilot.history.state.final:
            return Loss.STOPPED
        return Loss.BACKOFF if code_of(reason) == "policy.backoff" else Loss.ENDING

    def _draw(self, loss: Loss, law: Distribution) -> None:
        self._spend(loss, law.draw(self._streams[loss]))

    def _spend(self, loss: Loss, seconds: float) -> None:
        """Let time pass for this; what lies behind the end of the simulated time does not count."""
        seconds = max(0.0, min(seconds, self.scenario.horizon_s - self.now))
        self.ledger.lose(loss, seconds)
        self.now += seconds
        self._over = self._over or self.now >= self.scenario.horizon_s - _TINY_S
