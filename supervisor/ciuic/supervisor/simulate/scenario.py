"""The validated inputs of a simulation."""

from enum import StrEnum
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BeforeValidator, ConfigDict, Field, PlainSerializer

from ciuic.config import RunConfig
from ciuic.config.sections.base import Section
from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.formats.checkpoints.interval import best_interval
from ciuic.messages import Message
from ciuic.supervisor.simulate.distributions import Distribution, parse

HOUR_S, DAY_S = 3600.0, 86_400.0
_TEXT = PlainSerializer(str, return_type=str)


def _parse_or_auto(value: Any) -> Distribution | None:
    return None if value in {None, "auto"} else parse(value)


Duration = Annotated[Distribution, BeforeValidator(parse), _TEXT]
"""Seconds: a number, or a distribution as text (laws.HELP)."""
Detection = Annotated[
    Distribution | None,
    BeforeValidator(_parse_or_auto),
    PlainSerializer(lambda law: "auto" if law is None else str(law), return_type=str),
]
"""The same, or "auto": what the real judgement needs with the run's limits."""
Share = Annotated[float, Field(ge=0, le=1)]
Bandwidth = Annotated[float, Field(ge=1e-6)]


class Kind(StrEnum):
    """What a fault does to the run."""

    CRASH = "crash"  # a worker ends; its node is as good as before
    NODE = "node"  # a node is lost, and comes back after a repair
    HANG = "hang"  # a worker stands still, nothing ends
    SLOW = "slow"  # a node drags all others, until somebody takes it out
    SDC = "sdc"  # wrong numbers: work since then is void


class Part(Section):
    """A section that may come from JSON and TOML: words for enums, lists for tuples."""

    model_config: ClassVar[ConfigDict] = ConfigDict(strict=False)


class Detect(Part):
    """Time from the fault until the run's failure is known, by kind."""

    crash: Detection = None
    node: Detection = None
    hang: Detection = None
    slow: Detection = Distribution(name="lognormal", first=1800.0, second=1.0)
    """The judgement does not know slowness: a person, or a monitor beside it."""
    sdc: Detection = Distribution(name="constant", first=3600.0)
    """Work between corruption and discovery, all of it void."""


class Memory(Part):
    """What the cost of snapshots is derived from. The defaults are assumptions. GB are 10⁹ bytes."""

    node_gb: Annotated[float, Field(ge=0, le=1e6)] = 0.0
    """Training state of one node; 0: no snapshots."""
    device_gb_s: Bandwidth = 10.0
    """Between one GPU and host memory, while all GPUs of the node copy."""
    checksum_gb_s: Bandwidth = 4.0
    """Checksums of one node."""
    network_gb_s: Bandwidth = 1.25
    """From one node to its peer, over TCP and beside the training's own traffic."""
    storage_gb_s: Bandwidth | Literal[0] = 0
    """From one node to storage, while all nodes flush; 0: a flush takes as long as a save."""
    overhead_s: Annotated[float, Field(ge=0, le=1e6)] = 0.02
    """Standstill of one snapshot apart from the copy: collecting and describing the state."""
    restore_s: Annotated[float, Field(ge=0, le=1e6)] = 2.0
    """Time of a restore apart from moving the bytes: finding the snapshot, and loading it into the engine."""


class Arrival(Part):
    """One fault of a trace."""

    at_s: Annotated[float, Field(ge=0)]
    kind: Kind | None = None


class Scenario(Part):
    """Cluster, faults, costs and policy. Times in seconds unless the name says otherwise."""

    days: Annotated[float, Field(gt=0, le=3650)] = 30.0
    """Elapsed time that is simulated, from the first step on."""
    nodes: Annotated[int, Field(ge=1, le=100_000)] = 128
    gpus_per_node: Annotated[int, Field(ge=1, le=72)] = 8
    spares: Annotated[int, Field(ge=0, le=1000)] = 0
    """Nodes in the same allocation that stand in for a lost one (`job.spare_nodes`)."""
    cluster: Annotated[int, Field(ge=0)] = 0
    """Nodes of the partition; 0: others can always be had for a lost one, in a new job."""
    rate: Annotated[float, Field(ge=0)] = 4.0
    """Failures per 1,000 node-days."""
    mtbf_h: Annotated[float, Field(ge=0)] = 0.0
    """Mean running time (h) between failures of the job. More than 0: used instead of `rate`."""
    stops: Annotated[int, Field(ge=0, le=100_000)] = 0
    """Exactly so many failures at random times of the simulated days, instead of a rate."""
    trace: tuple[Arrival, ...] = ()
    """Failures at these elapsed times, instead of a rate. One that falls into a restart strikes when it is over."""
    gaps: tuple[Annotated[float, Field(ge=0)], ...] = ()
    """Running times between failures, one after the other, instead of a rate; the run ends with the last."""
    shape: Annotated[float, Field(gt=0, le=20)] = 1.0
    """Weibull shape of the running time to the next failure; 1 is exponential."""
    spread: Annotated[float, Field(ge=0, le=100)] = 0.0
    """Gamma shape of the nodes' own rates (0.88 in a published trace); 0: all nodes are alike."""
    lemons: Annotated[int, Field(ge=0)] = 0
    """Nodes that fail `lemon_factor` times as often, on top of the rate of the others."""
    lemon_factor: Annotated[float, Field(ge=1)] = 100.0
    lemon_kind: Kind = Kind.CRASH
    """What a lemon does when it fails."""
    bursts: Share = 0.0
    """Share of node losses that take more than one node."""
    kinds: dict[Kind, Annotated[float, Field(ge=0)]] = Field(default_factory=lambda: {Kind.CRASH: 1.0})
    """Weights of the kinds of faults."""
    relapse: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """After a crash: chance that the same node, if it is used again, fails again before the first step."""
    step_s: Annotated[float, Field(gt=0)] = 10.0
    """One optimizer step."""
    interval: Literal["config", "auto"] | Annotated[float, Field(gt=0)] = "config"
    """Seconds of training between two saves; `config`: as [checkpoint] says; `auto`: the best one, without bounds.

    With snapshots `auto` is the trainer's automatic interval, which learns how often the checkpoint is needed.
    """
    checkpoint_cost: Annotated[float, Field(ge=0)] = 10.0
    """Standstill of one save (s)."""
    checkpoint_lag: Annotated[float, Field(ge=0)] = 0.0
    """Time (s) after the standstill until the save can be resumed from (written in the background)."""
    memory: Memory = Field(default_factory=Memory)
    detect: Detect = Field(default_factory=Detect)
    cross_check_s: Annotated[float, Field(ge=0, le=1e6)] = 0.0
    """Time of one cross-check; 0: none. At its automatic interval, it limits the work that a corruption voids."""
    restart: Duration = Distribution(first=30.0)
    """Restart in place: order, new workers, process groups, first step."""
    start: Duration = Distribution(name="lognormal", first=180.0, second=0.5)
    """Start of a new job's workers, cold: agents, imports, process groups, first step."""
    load: Duration = Distribution(first=60.0)
    """Loading of the checkpoint, at every restart that has no snapshot."""
    queue: Duration = Distribution(first=60.0)
    """Wait of a new job in the queue when enough nodes are up."""
    downtime: Duration | None = None
    """All that follows when a fault is known and before the checkpoint is loaded: told, not decided.

    The supervisor, its policy, spares, queue and repairs are out of the picture then.
    """
    node_timeout: Annotated[float, Field(ge=0)] = 300.0
    """Slurm's time-out (SlurmdTimeout) for a job that ends while a node of it does not answer."""
    repair: Duration = Distribution(name="weibull", first=0.45, second=50.7 * HOUR_S)
    """Time until a lost node can be used again."""
    person: Duration = Distribution(name="uniform", first=HOUR_S, second=8 * HOUR_S)
    """Time until somebody resumes a run that the supervisor has given up."""
    slow_share: Share = 0.3
    """Part of the speed that a slow node costs."""
    stalls: Annotated[float, Field(ge=0, le=10_000)] = 0.0
    """Healthy stalls per 1,000 hours of training: pauses within a step that end by themselves."""
    stall: Duration = Distribution(name="lognormal", first=15.0, second=1.0)
    """Length of a healthy stall. The default is heavy-tailed: 2 % last longer than 120 s."""
    stall_working: Share = 0.0
    """Share of the stalls in which a rank visibly computes or waits for storage; the others look like deadlocks."""
    planned_every_h: Annotated[float, Field(ge=0)] = 0.0
    """Running hours between two planned stops (maintenance, changes); 0: none."""
    planned: Duration = Distribution(first=0.0)
    """Time that one planned stop costs."""
    exposed: bool = False
    """Whether faults also strike while the run restarts; else only while it trains."""
    policy: dict[str, dict[str, Any]] = Field(default_factory=dict)
    """Sections of run.toml (`supervisor`, `monitor`, `checkpoint`, `job`) that differ from their defaults."""

    def contradictions(self) -> list[str]:
        """Problems that no single key shows; each `key: sentence`."""
        found: list[str] = []
        if self.cluster and self.cluster < self.nodes + self.spares:
            found.append(
                Message("simulate.small_cluster", cluster=self.cluster, nodes=self.nodes, spares=self.spares)
            )
        if self.lemons > self.nodes:
            found.append(Message("simulate.too_many_lemons", lemons=self.lemons, nodes=self.nodes))
        if sum(self.kinds.values()) <= 0:
            found.append(Message("simulate.zero_weights"))
        if sum(map(bool, (self.stops, self.trace, self.gaps))) > 1:
            found.append(Message("simulate.several_sources"))
        if self.stalls and self.downtime:
            found.append(Message("simulate.downtime_conflict", options="--stalls"))
        return found

    @property
    def horizon_s(self) -> float:
        return self.days * DAY_S

    @property
    def node_rate(self) -> float:
        """Failures per second of a usual node."""
        if self.mtbf_h:
            return 1 / (self.mtbf_h * HOUR_S * self.nodes)
        return self.rate / 1000 / DAY_S

    @property
    def mtbf_s(self) -> float:
        """Mean time (s) between failures of the job as it begins; infinite without failures."""
        arrivals = self.stops or len(self.trace)
        if arrivals:
            return self.horizon_s / arrivals
        if self.gaps:
            return sum(self.gaps) / len(self.gaps)
        total = self.node_rate * (self.nodes + self.lemons * (self.lemon_factor - 1))
        return 1 / total if total else float("inf")

    @property
    def config(self) -> RunConfig:
        """The configuration that the decision functions are given."""
        sections = {name: dict(values) for name, values in self.policy.items()}
        sections.setdefault("job", {}).update(
            executor="slurm",
            nodes=self.nodes,
            spare_nodes=self.spares,
            ranks_per_node=1,
            command=["simulated"],
        )
        sections.setdefault("checkpoint", {}).setdefault("resume", "self")
        sections["run"] = {"name": "simulated", "steps": 10**12}
        return RunConfig.model_validate(sections)

    def interval_s(self, config: RunConfig) -> float:
        """Seconds of training between two saves."""
        if self.interval == "config":
            return self.as_configured(config.checkpoint)
        if self.interval == "auto":
            return min(max(best_interval(self.mtbf_s, self.checkpoint_cost), self.step_s), self.horizon_s)
        return self.interval

    def as_configured(self, wanted: Checkpoint) -> float:
        """As the trainer does it, once it knows the cost of a save and the failures of the run."""
        steps, minutes = wanted.interval_steps * self.step_s, wanted.interval_minutes * 60
        if steps or minutes:
            return min(seconds for seconds in (steps, minutes) if seconds)
        least, most = wanted.auto_least_minutes * 60, wanted.auto_most_minutes * 60
        return min(most, max(least, best_interval(self.mtbf_s, self.checkpoint_cost)))
