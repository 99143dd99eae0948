"""One observation beside the run's history and configuration, and what every rule asks of them."""

from dataclasses import dataclass, replace
from functools import cached_property

from ciuic.config import RunConfig
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.messages import Message
from ciuic.states import ControlPhase, JobState, Phase, RunState, Source
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.goodput import steps_recorded
from ciuic.supervisor.core.model.observation import NodeSeen, Observation
from ciuic.supervisor.core.model.progress_sources import (
    has_signal,
    has_stepped,
    is_frozen,
    is_stopped,
    knows_step,
    signal_of,
    witnesses,
)

# Positions in the story of a rank. A save and an evaluation come after their step was counted, before the next one.
_ORDER = {
    Phase.UNKNOWN: 0,
    Phase.START: 1,
    Phase.COMPILE: 2,
    Phase.LOAD: 3,
    Phase.EVALUATE: 4,
    Phase.SAVE: 5,
    Phase.PROFILE: 6,
    Phase.DATA: 7,
    Phase.FORWARD: 7,
    Phase.BACKWARD: 7,
    Phase.OPTIMIZER: 8,
    Phase.EXIT: 9,
}


_MUTE_S = 60.0  # a program that knows the page marks it sooner than this
FIRST_STEP_S = 1800.0  # the wait for the first signal of a program that is expected to give one


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What verdicts and decisions both rest on."""

    observation: Observation
    history: History
    config: RunConfig
    now: float

    @property
    def fresh_s(self) -> float:
        return fresh_s(self.config, self.observation.lag_s)

    def is_fresh(self, seen: NodeSeen) -> bool:
        return is_fresh(seen, self.observation, self.config)


@dataclass(frozen=True, kw_only=True)
class JudgeInput(Facts):
    """The immutable input of `judge`: everything that a verdict may depend on."""

    @property
    def attempt(self) -> AttemptHistory | None:
        """The journal's attempt that is observed."""
        return self.history.attempt(self.observation.attempt)

    @cached_property
    def generation(self) -> GenerationHistory | None:
        return self.attempt.generation(self.observation.generation) if self.attempt else None

    @cached_property
    def members(self) -> tuple[str, ...]:
        """Nodes of this generation; the journal knows them when control.json does not (generation 1, saving)."""
        known = self.generation
        return self.observation.members or (known.members if known else ())

    @cached_property
    def member_set(self) -> frozenset[str]:
        """The same, for thousands of look-ups."""
        return frozenset(self.members)

    @cached_property
    def lost_before(self) -> frozenset[str]:
        """Nodes that this attempt has lost in an earlier generation, and gone on without."""
        before = self.attempt.generations if self.attempt else ()
        return frozenset(
            node
            for item in before
            if item.number < self.observation.generation and item.failure is not None
            for node in item.failure.nodes
            if node not in self.member_set
        )

    @cached_property
    def launched(self) -> bool:
        """Whether a launcher or script starts the ranks, so that the recipe does not tell their number or nodes."""
        return self.config.job.launch_mode != "rank" or launched(self.observation)

    @cached_property
    def expected(self) -> int:
        """Workers that this generation has; 0 while that is not known."""
        if self.launched:
            return launched_ranks(self.observation)
        return len(self.members) * self.config.job.ranks_per_node

    @property
    def pausing(self) -> bool:
        """A command that has got SIGTERM signals the agents itself while the pause cannot be ordered."""
        return saving(self.observation) or any("sigterm" in item.args for item in self.observation.requests)

    @property
    def ending(self) -> bool:
        """Whether we have asked for the end of this attempt: then its workers' ends explain nothing."""
        return self.attempt is not None and self.attempt.cancel is not None

    @property
    def present_s(self) -> float:
        """For how long we have watched this generation with its job running."""
        if self.observation.generation > 1:
            return self.observation.watched_s
        return min(self.observation.watched_s, self.observation.running_s)

    @property
    def job_over(self) -> bool:
        return job_over(self.observation, self.config)

    @cached_property
    def silent_limit_s(self) -> float:
        return silent_limit_s(self.config, self.observation.lag_s)

    @cached_property
    def beating(self) -> tuple[NodeSeen, ...]:
        """Nodes whose agent of this attempt is seen to live."""
        return tuple(seen for seen in self.observation.nodes if self.is_fresh(seen))

    @cached_property
    def member_nodes(self) -> tuple[NodeSeen, ...]:
        return tuple(seen for seen in self.observation.nodes if seen.node in self.member_set)

    @cached_property
    def _full_progress(self) -> bool:
        """Whether every rank reports every phase, in lockstep with the others."""
        return can(self.observation, self.config, Capability.FULL_PROGRESS)

    @property
    def measurable(self) -> bool:
        """Whether the program reports its progress itself. A custom script may never do so."""
        return self._full_progress or any(
            worker.source is Source.PROGRAM and worker.phase is not Phase.UNKNOWN
            for worker in self.observation.distinct_workers
        )

    @cached_property
    def step_known(self) -> bool:
        """False for a custom script whose workers do not count steps."""
        kinds = self.observation.distinct_workers
        return self._full_progress or not kinds or any(map(knows_step, kinds))

    @property
    def reached(self) -> str:
        """How far training had come, for a verdict's reason."""
        return progress(self.observation.step) if self.step_known else Message("phrase.step_unknown")

    @cached_property
    def live_workers(self) -> tuple[tuple[NodeSeen, WorkerHeartbeat], ...]:
        """Workers that run, of nodes that are members (or of all, before the members are known)."""
        members = self.member_set
        return tuple(
            pair
            for pair in self.observation.workers
            if pair[1].exit_code is None and (not members or pair[0].node in members)
        )

    def first_step_done(self, worker: WorkerHeartbeat) -> bool:
        """Whether the worker has finished an optimizer step of this generation."""
        return has_stepped(worker, self.observation.resume_step) or (worker.step > 0 and self._steps_timed)

    @cached_property
    def _steps_timed(self) -> bool:
        """Whether all agents have timed steps of a custom script, whose first step we may not have seen."""
        beats = [seen.beat for seen, _ in self.observation.workers]
        return not self._full_progress and all(beat is not None and beat.usual for beat in beats)

    def node_of(self, rank: int) -> str:
        """The node of a rank; "" if that is not known."""
        if self.launched:
            found = (
                seen.node
                for seen, item in self.observation.workers
                if item.rank == rank and not item.stand_in
            )
            recorded = (
                item.node for item in self.observation.exits if item.rank == rank and not item.stand_in
            )
            return next(found, "") or next(recorded, "")
        index = rank // self.config.job.ranks_per_node
        return self.members[index] if index < len(self.members) else ""


def with_recorded_resume(observation: Observation, history: History, config: RunConfig) -> Observation:
    """A custom script stores no resume step, and a new observer would take its current step for one."""
    recorded = history.generation(observation.attempt, observation.generation)
    if (
        recorded
        and recorded.resume_step is not None
        and not observation.resume_tier  # the hook's record corrects a step that was seen before it
        and not can(observation, config, Capability.RESUME_RECORD)
    ):
        return replace(observation, resume_step=recorded.resume_step)
    return observation


def worker_count(observation: Observation) -> int:
    return sum(observation.workers_by_node.values())


def rank_count(observation: Observation) -> int:
    """Workers other than the command that starts the ranks."""
    if any(worker.stand_in for worker in observation.distinct_workers):
        return sum(not worker.stand_in for _, worker in observation.workers)
    return worker_count(observation)


def launched(observation: Observation) -> bool:
    """Whether an agent says that a launcher or script starts this generation's ranks."""
    return any(beat.launched for beat in observation.current_beats.values())


def launched_ranks(observation: Observation) -> int:
    """The world size as the ranks report it, and at least the number of ranks that are seen."""
    told = (beat.world_size for beat in observation.current_beats.values())
    return max(rank_count(observation), max(told, default=0))


def output_idle_s(observation: Observation) -> float | None:
    """Seconds since this generation's last output on any node; None if no agent measures it."""
    ours = observation.current_beats.values()
    return min((beat.output_idle_s for beat in ours if beat.output_idle_s is not None), default=None)


def is_training(observation: Observation, history: History) -> bool:
    """Whether this generation is past its start: it has done a step, or shows the best sign of that which it can."""
    watched = witnesses(observation.distinct_workers)
    if not watched or any(is_frozen(worker, worker.idle_s) for worker in watched):
        return False
    if not launched(observation) and not set(observation.members) <= set(observation.workers_by_node):
        return False
    sources = set(map(signal_of, watched))
    if sources == {Source.PROCESS}:
        return runs_mute(observation, history)
    if sources <= {Source.ACTIVITY, Source.PROCESS} and _first_step_due(observation, history, watched):
        return False
    counted = watched if Source.PROGRAM in sources else filter(has_signal, watched)
    return all(has_stepped(worker, observation.resume_step) for worker in counted)


def runs_mute(observation: Observation, history: History) -> bool:
    """Whether workers without a progress signal can be taken to train: they have saved, or have run for long enough."""
    workers = [worker for _, worker in observation.workers]
    if not workers or any(has_signal(worker) or is_stopped(worker) for worker in workers):
        return False
    if history.state is not RunState.RUNNING and any(map(_may_be_beginning, workers)):
        return False
    if _saved(observation, history) or any(map(knows_step, workers)):
        return True
    if any(worker.source is Source.PROCESS for worker in workers):
        if _has_trained(observation, history):
            return True  # the script goes on after its training
        if _first_step_due(observation, history, workers) or _signal_due(observation, workers):
            return False
    return all(worker.idle_s > _MUTE_S for worker in witnesses(workers))


def _may_be_beginning(worker: WorkerHeartbeat) -> bool:
    """A training's first marks can reach the heartbeat before the record that names their source."""
    resumed = knows_step(worker) and worker.phase is not Phase.EXIT and not worker.stand_in
    return (worker.phase.in_step or resumed) and worker.idle_s <= _MUTE_S


def _signal_due(observation: Observation, workers: list[WorkerHeartbeat]) -> bool:
    """Whether a launcher's ranks, or a program that has imported a known framework, may still be loading."""
    ranks = launched(observation) and not all(worker.stand_in for worker in workers)
    framework = observation.resume is not None and observation.resume.expected
    return (ranks or framework) and min(worker.idle_s for worker in witnesses(workers)) < FIRST_STEP_S


def _saved(observation: Observation, history: History) -> bool:
    newest, at = history.newest_checkpoint, (observation.attempt, observation.generation)
    return newest is not None and (newest.attempt, newest.generation) == at


def _has_trained(observation: Observation, history: History) -> bool:
    """The hook records a resume before the first step; any other resume is known from the steps that were seen."""
    generation = history.generation(observation.attempt, observation.generation)
    if generation is None or generation.resume_step is None:
        return False
    recorded = observation.resume is not None and bool(observation.resume.framework)
    return history.state is RunState.RUNNING or not recorded


def _first_step_due(observation: Observation, history: History, workers: list[WorkerHeartbeat]) -> bool:
    """Whether the program has counted steps before and is still loading: weaker signs do not prove a recovery yet."""
    if not steps_recorded(history) or _has_trained(observation, history) or _saved(observation, history):
        return False
    return max(observation.watched_s, *(worker.idle_s for worker in workers)) < FIRST_STEP_S


def saving(observation: Observation) -> bool:
    """Whether the attempt was asked to save and leave (pause)."""
    control = observation.control
    return control is not None and control.phase is ControlPhase.SAVE


def fresh_s(config: RunConfig, lag_s: float) -> float:
    """A beat this young tells the present, as well as the file system shows it."""
    return max(3.0, 3 * config.monitor.beat_s) + lag_s


def silent_limit_s(config: RunConfig, lag_s: float) -> float:
    """For how long a beat may stand still before its silence means something."""
    return config.monitor.node_silent_s + lag_s


def is_fresh(seen: NodeSeen, observation: Observation, config: RunConfig) -> bool:
    return (
        seen.beat is not None
        and seen.beat.attempt == observation.attempt
        and seen.alive is not False
        and seen.silent_s <= fresh_s(config, observation.lag_s)
    )


def job_over(observation: Observation, config: RunConfig) -> bool:
    """Whether nothing of the job is left. GONE is no word but the lack of one: agents that beat contradict it."""
    state = observation.job.state
    if state is JobState.GONE:
        return not any(is_fresh(seen, observation, config) for seen in observation.nodes)
    return state.ended


def position(worker: WorkerHeartbeat) -> tuple[int, int, int, int]:
    """How far a worker is. Of two, the smaller is behind: the other waits for it."""
    in_turn = worker.micro_step if _ORDER[worker.phase] in {4, 5, 7} else 0
    return (worker.step, _ORDER[worker.phase], in_turn, int(worker.phase))


def some(names: tuple[str, ...], limit: int = 5) -> str:
    """A few names for a sentence."""
    shown = ", ".join(names[:limit])
    return Message("phrase.and_more", names=shown, count=len(names) - limit) if len(names) > limit else shown


def progress(step: int) -> str:
    """How far training had come."""
    return Message("phrase.after_step", step=step) if step >= 0 else Message("phrase.before_first_step")
