"""The result of polling a run. Adapters fill these values; judge and decide read them.

Everything that can fail to be measured can say so: None or UNKNOWN is "not measured", never "dead" (rule 3).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain

from ciuic.config.memory.estimate import ModelFacts
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.protocol.control import Control
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat
from ciuic.formats.protocol.requests import Request
from ciuic.formats.snapshots.report import SnapshotReport, snapshot_report
from ciuic.replicas.report import Report
from ciuic.replicas.target import Kind
from ciuic.states import JobState
from ciuic.supervisor.core.model.metrics_window import MetricsSeen
from ciuic.supervisor.core.model.progress_sources import common_step, distinct
from ciuic_hook.shared.programs import Found


@dataclass(frozen=True, kw_only=True)
class NodeSeen:
    """One node of the attempt.

    `beat` is its newest readable beat. `silent_s`: seconds on the observer's clock since the beat's sequence
    moved, counted only while the observer itself was awake. `alive`: whether the agent holds its flock; None
    where flock does not tell (another host). `moved`: whether this observer has seen its beat move; a beat that
    was there before may be a dead agent's last.
    """

    node: str
    beat: Heartbeat | None
    silent_s: float
    alive: bool | None = None
    moved: bool = True
    out_of_memory: str = ""  # Slurm's line that says so of a silent node

    @property
    def left(self) -> bool:
        """Whether the agent has said that it leaves."""
        return self.beat is not None and self.beat.done_code is not None


@dataclass(frozen=True, kw_only=True)
class QueueReading:
    """What the queue says of the attempt's job, and how old (s) that answer is. UNKNOWN: for how long it gave none.

    `nodes`: those that the job has, or, while it is ending, has not given back yet; () where the queue does not
    tell. `dead`: of these, the ones that do not answer the queue; asked for while it is ending or when a node ended it.
    `failed`: nodes that could not start their part of the job (a failed prolog).
    """

    state: JobState
    reason: str = ""
    job_id: str = ""
    age_s: float = 0.0
    nodes: tuple[str, ...] = ()
    dead: tuple[str, ...] = ()
    failed: tuple[str, ...] = ()
    exit: str = ""  # of a job that is over; Slurm's has the form `code:signal`

    @property
    def suspended(self) -> bool:
        """Whether it is held after its start: it keeps its nodes, and its processes are stopped."""
        words = self.reason.partition(":")[0].split("+")
        return self.state is JobState.HELD and not {"SUSPENDED", "STOPPED"}.isdisjoint(words)


@dataclass(frozen=True, kw_only=True)
class CheckpointReading:
    """The newest valid checkpoint of the lineage (shallow check). `older`: steps of the valid ones before it, a few."""

    step: int
    attempt: int
    generation: int
    path: str
    older: tuple[int, ...] = ()
    step_known: bool = True  # otherwise `step` is 0
    training: str = ""  # which of a custom script's trainings wrote it; "" for the built-in trainer
    stamp: str = ""  # tells a custom script's checkpoints apart where their steps do not
    resaved: bool = False  # a restart only wrote it again, so it is no progress
    flushed: bool = False  # the agents wrote it from a snapshot
    weights_only: bool = False  # so a snapshot of the same step holds more
    saved_at: tuple[float, ...] = field(
        default=(), compare=False
    )  # of it and of `older`, by another host's clock

    def up_to(self, step: int) -> int | None:
        """The newest step of a checkpoint that is not beyond this one."""
        return next((found for found in (self.step, *self.older) if found <= step), None)


@dataclass(frozen=True, kw_only=True)
class CheckpointNote:
    """A custom script's checkpoint. `kept`: the path of its protected copy; `reason`: why it has none."""

    path: str
    step: int | None = None
    kept: str = ""
    reason: str = ""


@dataclass(frozen=True, kw_only=True)
class ResumeFacts:
    """What the agents know about resuming a custom script. The notes are about the observed generation."""

    expected: bool = False  # it has imported a framework that the hook can resume
    parking: bool = False  # a process of this generation was to be parked
    only_imported: bool = False  # none of them has done more, so another start repeats nothing
    framework: str = ""  # of its newest training
    obstacle: str = ""  # why that training cannot be resumed
    unmatched: str = ""  # a file that it has saved, while `foreign_glob` matches nothing
    given: CheckpointNote | None = None  # the match of `foreign_glob` that it should continue from
    behind: CheckpointNote | None = None
    lost: CheckpointNote | None = None
    rejected: CheckpointNote | None = None  # a snapshot that differed after its load
    foreign: CheckpointNote | None = None  # written while the run had no job
    unprotected: CheckpointNote | None = None
    split: CheckpointNote | None = None  # its ranks wrote it to different folders
    finite: CheckpointNote | None = None  # the last one without NaN; looked up only after NaN or an exit
    program: Found | None = None  # what its settings or its argument parser say
    loading: int = 0  # the step of a snapshot whose load has begun and not ended
    full_folder: str = ""  # of a save that has not ended, if its disk is full; looked up only after an exit
    wrote: str = ""  # the first file that it has saved in a way that ciuic does not follow
    pattern: str = ""  # matches that file and its successors; looked up only while no checkpoint is known
    failing_save: CheckpointNote | None = None  # one that is yet to come; `reason` is its error


@dataclass(frozen=True, kw_only=True)
class Jump:
    """A training's loss rose at `since`; `high` is 0 once it is back. The checkpoint of `step` is at `kept`."""

    training: str
    since: int
    usual: float
    high: float
    step: int | None
    kept: str


@dataclass(frozen=True, kw_only=True)
class Neighbour:
    """Another run of the same supervisor that has failed. Times are the journals'.

    `restarting_s`: seconds since its restart was ordered, while that is under way; else None.
    """

    run: str
    cause: str
    failed_at: float
    restarting_s: float | None = None


@dataclass(frozen=True, kw_only=True)
class LogLine:
    """A line of a log that the catalogue knows (`entry`). `remark`: nothing ended by it; it is context only."""

    entry: str
    text: str
    node: str = ""
    rank: int | None = None
    remark: bool = False


@dataclass(frozen=True, kw_only=True)
class Observation:
    """One poll of one run, at the (attempt, generation) that control.json names; 0 where there is none yet.

    `members`, `master`, `port`: from control.json at go, for generation 1 from its go file; empty before.
    `resume_step`: where rank 0 recorded that this generation resumed; None before it did. `restored_from`: the place
    whose copy it brought back for that, "" when the checkpoint was here.
    `exits`: records of this generation. `exits_seen_s`: seconds since this observer first saw one; None where that
    is not known. `watched_s`: seconds for which this observer has been looking at this
    generation without a gap; eyes that were shut judge nothing. `running_s`: the same for the job being RUNNING
    (0 while it is not; time in the queue is no delay). `problems`: what could not be read, in words.
    `claim_job`: job that owns the attempt, "" before the claim. `job_lines`: what Slurm wrote into the job's output
    about its end, read once the job is over. `logs`: what the logs said of this generation, the first failures
    first. `used`: the highest attempt whose directory shows that it was handed in.
    `curve`: what the run's metrics say of its pace and its numbers; None while there are too few.
    `lag_s`: by how much (s) what other hosts write may be late here, as their beats show it. `unlisted_ends`,
    `unlisted_beating`: ends of workers and agents that beat, which a shortened observation has left out.
    """

    attempt: int
    generation: int
    job: QueueReading
    control: Control | None = None
    claim_job: str = ""
    members: tuple[str, ...] = ()
    master: str = ""
    port: int = 0
    nodes: tuple[NodeSeen, ...] = ()
    exits: tuple[WorkerExit, ...] = ()
    exits_seen_s: float | None = None
    resume_step: int | None = None
    resume_exact: bool = True  # otherwise it is the first step that was seen
    resume_sampled: bool = False  # read from the workers' progress, so they may have started earlier
    restored_from: str = ""
    resume_tier: str = ""
    resume_fallback: str = ""  # why rank 0 did not use snapshots
    checks: tuple[ResumeChecked, ...] = ()  # of this attempt's generations
    flush_idle_s: float = 0.0  # since this observer saw a flush being ordered, advance or end on a node
    flush_results: Mapping[int, str] = field(default_factory=dict)  # attempt → its failure, "" for none
    checkpoint: CheckpointReading | None = None
    resume: ResumeFacts | None = None
    requests: tuple[Request, ...] = ()
    usual: Mapping[str, float] = field(
        default_factory=dict
    )  # phase word → usual wait (s), over all generations
    watched_s: float = 0.0
    running_s: float = 0.0
    problems: tuple[str, ...] = ()
    job_lines: tuple[str, ...] = ()
    job_output: tuple[str, ...] = ()  # its last lines, if the job is over and no agent came
    logs: tuple[LogLine, ...] = ()
    used: int = 0
    copies: Mapping[Kind, Report] = field(default_factory=dict)  # what the copiers last said of themselves
    curve: MetricsSeen | None = None
    lag_s: float = 0.0
    since_outage_s: float | None = None  # since heartbeats came back after all had stood still
    unlisted_ends: int = 0
    unlisted_beating: int = 0
    model: ModelFacts | None = None  # for the memory estimate; only with job.min_nodes
    neighbours: tuple[Neighbour, ...] = ()  # looked at only while this run has failed
    jumps: tuple[Jump, ...] = ()

    @cached_property
    def agents(self) -> tuple[tuple[NodeSeen, Heartbeat], ...]:
        """Nodes that this attempt's agents have written from. Beats of other attempts do not count."""
        return tuple(
            (seen, seen.beat) for seen in self.nodes if seen.beat and seen.beat.attempt == self.attempt
        )

    @cached_property
    def current_beats(self) -> Mapping[str, Heartbeat]:
        """Node → its heartbeat, for the agents that are in this generation."""
        return {seen.node: beat for seen, beat in self.agents if beat.generation == self.generation}

    @cached_property
    def workers(self) -> tuple[tuple[NodeSeen, WorkerHeartbeat], ...]:
        """Workers of this generation, with their nodes, by rank. Beats of other generations do not count."""
        found = [
            (seen, worker)
            for seen, beat in self.agents
            if beat.generation == self.generation
            for worker in beat.workers
        ]
        return tuple(sorted(found, key=lambda pair: pair[1].rank))

    @cached_property
    def reported_capabilities(self) -> set[tuple[str, ...]]:
        """The distinct reports of the nodes that run this generation's workers."""
        return {beat.capabilities for beat in self.current_beats.values() if beat.workers}

    @cached_property
    def snapshots(self) -> Mapping[str, SnapshotReport]:
        """Node → its last report, for the agents that have a snapshot server."""
        return {seen.node: report for seen, beat in self.agents if (report := snapshot_report(beat))}

    @cached_property
    def step(self) -> int:
        """Steps that every worker has completed; -1 before all of them report."""
        return common_step(self.distinct_workers)

    @cached_property
    def workers_by_node(self) -> dict[str, int]:
        """The nodes that have workers of this generation, and how many."""
        return {node: len(beat.workers) for node, beat in self.current_beats.items() if beat.workers}

    @cached_property
    def distinct_workers(self) -> list[WorkerHeartbeat]:
        """This generation's workers without repetitions, so that a healthy run's rules need not visit every rank."""
        return distinct(chain.from_iterable(beat.workers for beat in self.current_beats.values()))
