"""The sections together, and the contradictions that only show between them."""

from collections.abc import Callable, Sequence
from typing import Annotated

from pydantic import Field, PrivateAttr

from ciuic.config.conversations import split_problems
from ciuic.config.launch_problems import start_problems
from ciuic.config.sections.alerts import Alerts
from ciuic.config.sections.base import Section
from ciuic.config.sections.batch import Batch
from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.config.sections.copies import Backup, Mirror
from ciuic.config.sections.data import Data
from ciuic.config.sections.deepspeed import DeepSpeed
from ciuic.config.sections.job import Job, Node
from ciuic.config.sections.memory import Memory
from ciuic.config.sections.model import Model
from ciuic.config.sections.monitor import Monitor
from ciuic.config.sections.numerics import Numerics
from ciuic.config.sections.optimizer import Optimizer
from ciuic.config.sections.precision import Precision
from ciuic.config.sections.profile import Profile
from ciuic.config.sections.run import Metadata, Run
from ciuic.config.sections.schedule import Schedule
from ciuic.config.sections.scope import ALL, TRAINER
from ciuic.config.sections.supervision import Supervisor
from ciuic.config.sections.trackers import Trackers
from ciuic.messages import Message
from ciuic.system.errors import located, within


class RunConfig(Section):
    """run.toml."""

    run: Annotated[Run, ALL] = Field(default_factory=Run)
    metadata: Annotated[Metadata, ALL] = Field(default_factory=Metadata)
    job: Annotated[Job, ALL] = Field(default_factory=Job)
    node: Annotated[Node, ALL] = Field(default_factory=Node)
    model: Annotated[Model, TRAINER] = Field(default_factory=Model)
    data: Annotated[Data, TRAINER] = Field(default_factory=Data)
    optimizer: Annotated[Optimizer, TRAINER] = Field(default_factory=Optimizer)
    schedule: Annotated[Schedule, TRAINER] = Field(default_factory=Schedule)
    batch: Annotated[Batch, TRAINER] = Field(default_factory=Batch)
    precision: Annotated[Precision, TRAINER] = Field(default_factory=Precision)
    memory: Annotated[Memory, TRAINER] = Field(default_factory=Memory)
    numerics: Annotated[Numerics, TRAINER] = Field(default_factory=Numerics)
    deepspeed: Annotated[DeepSpeed, TRAINER] = Field(default_factory=DeepSpeed)
    checkpoint: Annotated[Checkpoint, TRAINER] = Field(default_factory=Checkpoint)
    mirror: Annotated[Mirror, ALL] = Field(default_factory=Mirror)
    backup: Annotated[Backup, ALL] = Field(default_factory=Backup)
    monitor: Annotated[Monitor, ALL] = Field(default_factory=Monitor)
    profile: Annotated[Profile, TRAINER] = Field(default_factory=Profile)
    trackers: Annotated[Trackers, TRAINER.else_dropped()] = Field(default_factory=Trackers)
    supervisor: Annotated[Supervisor, ALL] = Field(default_factory=Supervisor)
    alerts: Annotated[Alerts, ALL] = Field(default_factory=lambda: Alerts.model_validate({}))
    _passed_over: tuple[str, ...] = PrivateAttr(default=())

    @property
    def managed(self) -> bool:
        """Whether a supervisor acts on the run and records its state: it is watched, and not only observed."""
        return self.metadata.watched and not self.supervisor.observe_only

    @property
    def passed_over(self) -> tuple[str, ...]:
        """Keys in the run's file that another version of ciuic wrote and this one does not know: no effect."""
        return self._passed_over

    def passing_over(self, keys: Sequence[str]) -> "RunConfig":
        """The same, with these keys named in `passed_over`."""
        made = self.model_copy()
        made._passed_over = tuple(keys)  # noqa: SLF001
        return made


def _length_is_set(config: RunConfig) -> list[str]:
    run = config.run
    if config.job.command or run.steps or run.tokens or run.epochs:
        return []
    return [located("run.steps", Message("config.length_required", steps=run.steps, tokens=run.tokens))]


def _batch_divides(config: RunConfig) -> list[str]:
    # Another program has batches of its own.
    return [] if config.job.command else config.batch.divides(config.job.world_size)


def _data_is_there(config: RunConfig) -> list[str]:
    return [] if config.job.command else [within("data", text) for text in config.data.missing()]


def _splits_fit(config: RunConfig) -> list[str]:
    if config.job.command:
        return []
    length = config.batch.sequence_length
    return split_problems(config.data, family=config.model.family, sequence_length=length)


def _rate_is_set(config: RunConfig) -> list[str]:
    if config.job.command or not config.model.init_from or "lr" in config.optimizer.model_fields_set:
        return []
    return [located("optimizer.lr", Message("check.rate_required"))]


def _stage_fits(config: RunConfig) -> list[str]:
    if config.job.command or config.deepspeed.zero_stage != 0 or config.precision.dtype == "fp32":
        return []
    dtype = config.precision.dtype
    return [located("deepspeed.zero_stage", Message("config.zero_stage_0", dtype=dtype))]


def _experts_divide(config: RunConfig) -> list[str]:
    size = config.deepspeed.expert_parallel
    if config.job.command or size == 1:
        return []
    found = []
    if config.job.world_size % size:
        found.append(Message("config.expert_parallel_ranks", size=size, n=config.job.world_size))
    if config.model.routed_experts % size:
        found.append(Message("config.expert_parallel_experts", size=size, n=config.model.routed_experts))
    if config.deepspeed.zero_stage < 2:
        found.append(Message("config.expert_parallel_stage"))
    if config.optimizer.name == "muon":
        found.append(Message("config.expert_parallel_muon"))
    if config.batch.adaptive == "balance":
        found.append(Message("config.expert_parallel_balance"))
    if config.model.family not in {"deepseek_v2", "deepseek_v3"}:
        found.append(Message("config.expert_parallel_family"))
    if config.model.compile_layers:
        found.append(Message("config.expert_parallel_compile"))
    return [located("deepspeed.expert_parallel", text) for text in found]


def _balance_is_measurable(config: RunConfig) -> list[str]:
    if config.batch.adaptive != "balance" or config.deepspeed.zero_stage < 3:
        return []
    return [located("batch.adaptive", Message("config.balance_zero_3"))]


def _end_is_in_tokens(config: RunConfig) -> list[str]:
    if config.batch.adaptive != "grow" or not config.run.steps:
        return []
    return [(located("batch.adaptive", Message("config.grow_needs_tokens")))]


def _gpus_are_there(config: RunConfig) -> list[str]:
    if config.batch.adaptive == "off" or config.batch.source != "nvml" or config.job.gpus_per_node:
        return []
    return [located("batch.source", Message("config.nvml_needs_gpus"))]


def _earlier_run_has_copies(config: RunConfig) -> list[str]:
    replicated = config.backup.directory or config.metadata.bucket[0]
    if replicated or config.checkpoint.from_run in {"", "none"}:
        return []
    return [located("checkpoint.from_run", Message("config.from_run_needs_replicas"))]


def _profiled_ranks_exist(config: RunConfig) -> list[str]:
    if config.job.command:
        return []
    beyond = [str(rank) for rank in config.profile.ranks if rank >= config.job.world_size]
    problem = Message("config.no_such_rank", ranks=", ".join(beyond), all=config.job.world_size)
    return [located("profile.ranks", problem)] if beyond else []


def _nan_alerts_have_a_command(config: RunConfig) -> list[str]:
    if config.numerics.on_nan != "alert" or config.job.command:
        return []
    return [located("numerics.on_nan", Message("numerics.alert_needs_command"))]


def _scale_exists(config: RunConfig) -> list[str]:
    if config.job.command or config.numerics.on_nan != "lower-scale" or config.precision.dtype == "fp16":
        return []
    return [located("numerics.on_nan", Message("config.no_loss_scale", dtype=config.precision.dtype))]


# (sections that must be sound for the check to mean something, the check)
BETWEEN: tuple[tuple[frozenset[str], Callable[[RunConfig], list[str]]], ...] = (
    (frozenset({"job"}), lambda config: start_problems(config.job)),
    (frozenset({"run", "job"}), _length_is_set),
    (frozenset({"batch", "job"}), _batch_divides),
    (frozenset({"data", "job"}), _data_is_there),
    (frozenset({"data", "job", "model", "batch"}), _splits_fit),
    (frozenset({"model", "optimizer", "deepspeed", "job"}), _rate_is_set),
    (frozenset({"deepspeed", "precision", "job"}), _stage_fits),
    (frozenset({"deepspeed", "job", "model", "optimizer", "batch"}), _experts_divide),
    (frozenset({"batch", "deepspeed"}), _balance_is_measurable),
    (frozenset({"batch", "job"}), _gpus_are_there),
    (frozenset({"batch", "run"}), _end_is_in_tokens),
    (frozenset({"checkpoint", "job", "backup", "metadata"}), _earlier_run_has_copies),
    (frozenset({"numerics", "precision", "job"}), _scale_exists),
    (frozenset({"numerics", "job"}), _nan_alerts_have_a_command),
    (frozenset({"profile", "job"}), _profiled_ranks_exist),
)
