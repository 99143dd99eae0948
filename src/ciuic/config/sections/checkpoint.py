"""[checkpoint]: checkpoint interval, background saving and retention."""

import glob
import re
from typing import Annotated, Literal

from pydantic import Field

from ciuic.config.sections.base import Section
from ciuic.config.sections.scope import ALL, CUSTOM
from ciuic.messages import Message
from ciuic.system.errors import located

STEP = re.compile(r"(?<!\$)\{step\}")  # `${step}` is a variable of a shell or of Hydra


class Checkpoint(Section):
    """Checkpoints on disk and in memory. One is also saved at the last step, before a time limit and on request.

    If `interval_steps` and `interval_minutes` are both 0, the interval is derived from the run's save time and
    failure rate. If both are set, whichever comes first applies.
    """

    interval_steps: int = Field(default=0, ge=0)
    """Steps between checkpoints; 0 disables the step interval."""
    interval_minutes: float = Field(default=0.0, ge=0, le=10_080)
    """Minutes between checkpoints; 0 disables the time interval."""
    auto_least_minutes: float = Field(default=2.0, gt=0, le=10_080)
    """Lower limit of the automatic interval."""
    auto_most_minutes: float = Field(default=60.0, gt=0, le=10_080)
    """Upper limit of the automatic interval."""
    mtbf_hours: float = Field(default=24.0, gt=0, le=100_000)
    """Assumed mean time between failures, used until the run has its own failure history."""
    background: bool = True
    """Save asynchronously: training continues once the state is copied to host memory, which must hold one copy per
    rank. false blocks training until the checkpoint is on disk and needs no extra memory."""
    while_saving: Literal["wait", "skip"] = "wait"
    """Action when a save is due while the previous one is still being written: wait for it, or skip the new one."""
    on_error: Literal["continue", "stop"] = "continue"
    """Action when a save fails: alert and continue, or exit with the error. A failure of the final save, or of the
    save before the job ends, always exits."""
    memory: Annotated[bool, ALL] = True
    """Keep snapshots of the training state in the nodes' memory, and restart from them. This covers the built-in
    trainer, Trainer, Lightning and loops that use `ciuic_progress.keep`."""
    memory_interval_steps: Annotated[int, ALL] = Field(default=0, ge=0)
    """Steps between snapshots. 0 spends up to 1 % of the training time on them, and less in a run with few faults. With
    a fixed interval, training waits for the replication of the previous snapshot."""
    memory_cpu_cores: Annotated[float, ALL] = Field(default=1.0, gt=0)
    """CPU cores that a node's checksums and replication may use on average, at the automatic interval."""
    memory_network_share: Annotated[float, ALL] = Field(default=0.25, gt=0, le=1)
    """Share of the time in which a node may be sending replicas, at the automatic interval."""
    memory_replicate: Annotated[bool, ALL] = True
    """Replicate each node's snapshots to another node, so that they survive its loss. This doubles their memory."""
    memory_limit_gb: Annotated[float, ALL] = Field(default=0.0, ge=0)
    """Memory limit for snapshots on one node, in GB (10⁹ bytes); 0 uses what the job's memory limit leaves."""
    keep_last: int = Field(default=3, ge=2)
    """Number of complete checkpoints to keep. At least 2, in case the newest turns out to be corrupt."""
    model_change: Literal["refuse", "allow"] = "refuse"
    """Action on resume when [model] differs from the checkpoint: `allow` loads matching parameters and initializes
    the rest."""
    keep_every_steps: int = Field(default=0, ge=0)
    """Permanently keep the first checkpoint in each interval of this many steps; 0 disables."""
    keep_best: int = Field(default=0, ge=0, le=100)
    """Number of checkpoints with the lowest validation loss to keep."""
    foreign_glob: Annotated[str, CUSTOM.else_dropped()] = ""
    """Glob for the checkpoints of a custom training script ([job] command), such as
    `/shared/out/checkpoint-*/trainer_state.json`; ideally the file written last. Relative to `job.workdir`, or else
    the run directory. The checkpoint is the path up to the last name with a wildcard. Not needed for Trainer, Lightning
    or the DeepSpeed engine."""
    foreign_step: Annotated[str, CUSTOM] = r"(\d+)(?!.*\d)"
    """Regular expression whose group captures the step in what the wildcards matched; the default takes the last
    number. Without a number, the step is unknown."""
    resume: Annotated[Literal["auto", "self"], CUSTOM.else_dropped()] = "auto"
    """How a custom script resumes. auto: through the start-up hook (Trainer, Lightning) or `resume_args`. self: it
    loads its newest checkpoint at every start."""
    resume_args: Annotated[list[str], CUSTOM.else_dropped()] = Field(default_factory=list)
    """Arguments added to the command once the run has a complete checkpoint; `{checkpoint}` stands for its path,
    and `{step}` for the step in its name."""
    without_resume: Annotated[Literal["restart", "stop"], CUSTOM.else_dropped()] = "stop"
    """Action after a failure of a custom script with no known way to resume. restart: it may start over and
    overwrite what it has saved."""
    from_run: Annotated[str, CUSTOM.else_dropped()] = Field(default="", pattern=r"^[a-z0-9-]*$")
    """Id of an earlier run of a custom script, whose newest replica this run continues from. If unset, a run stops and
    asks when it finds replicas of the same command whose run directory is gone; `none` starts over."""
    protect: Annotated[bool, CUSTOM] = True
    """Keep a link or copy of a custom script's newest complete checkpoint, put it back before a restart, and stop the
    run if it falls back behind it. false also allows a restart from an older checkpoint or from the beginning."""
    accept_loss: Annotated[list[str], ALL] = Field(default_factory=list)
    """What a resume may lose, by the names that its check gives, such as `optimizer`; a final `*` stands for any
    rest. Any other difference stops the run."""
    disk_full_wait_s: Annotated[float, ALL] = Field(default=1800.0, ge=0, le=86_400)
    """Seconds for which a job that is about to end keeps its nodes, if no disk has room for its newest snapshot. An
    alert says where to make room. 0 ends the job at once, and loses the steps since the last checkpoint."""

    def contradictions(self) -> list[str]:
        found = []
        if self.auto_least_minutes > self.auto_most_minutes:
            most = self.auto_most_minutes
            found.append(
                located(
                    "auto_least_minutes",
                    Message("config.interval_bounds", least=self.auto_least_minutes, most=most),
                )
            )
        if any(map(STEP.search, self.resume_args)) and not glob.has_magic(self.foreign_glob or "*"):
            found.append(located("resume_args", Message("config.step_without_wildcard")))
        try:
            groups = re.compile(self.foreign_step).groups
        except re.error as error:
            return [*found, located("foreign_step", Message("config.invalid_regex", why=error))]
        if groups != 1:
            found.append(located("foreign_step", Message("config.regex_groups", groups=groups)))
        return found
