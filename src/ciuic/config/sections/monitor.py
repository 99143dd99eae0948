"""[monitor]: timeouts and thresholds of failure detection."""

import re
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationError, ValidatorFunctionWrapHandler, field_validator, model_validator

from ciuic.config.sections.base import Section
from ciuic.config.sections.scope import CUSTOM, TRAINER
from ciuic.messages import Message
from ciuic.system.errors import located

Seconds = Annotated[float, Field(gt=0, le=86_400)]
HANG_LIMITS = ("hang_factor", "hang_floor_s")
_GRACE_S = 120.0


class Monitor(Section):
    """Heartbeats and the detection of hangs, stragglers and loss spikes. Each phase has its own timeout."""

    beat_s: Annotated[float, Field(ge=0.05, le=60)] = 1.0
    """Heartbeat interval of the node agents, in seconds."""
    hook: Annotated[bool, CUSTOM] = True
    """Load the start-up hook into the Python processes of a custom script. It reports ranks and progress, and resumes
    Trainer and Lightning programs."""
    log_pattern: Annotated[str, CUSTOM] = ""
    """Regular expression with the groups `step` and, optionally, `loss`, for the output of a custom script that reports
    no progress otherwise. "" recognizes the Trainer, Megatron and tqdm formats."""
    start_s: Seconds = 900.0
    """Timeout for imports, process group setup and model construction."""
    compile_s: Seconds = 1800.0
    """Timeout for compilation."""
    load_s: Seconds = 1800.0
    """Timeout for loading a checkpoint."""
    first_step_s: Seconds = 600.0
    """Longest time without a progress report during the first step after a start or restart."""
    step_s: Seconds = 300.0
    """Longest time without a progress report during later steps."""
    evaluate_s: Seconds = 1800.0
    """Longest time without a progress report during validation."""
    save_s: Seconds = 1800.0
    """Timeout for saving a checkpoint, and for starting or writing a profile."""
    hang_factor: Annotated[float, Field(ge=2, le=100)] = 8.0
    """The run is stalled at this multiple of the longest gap between progress reports seen in the phase: at least
    hang_floor_s, at most the phase's timeout."""
    hang_floor_s: Annotated[float, Field(ge=1, le=3600)] = 8.0
    """Shortest time without progress that counts as a stall (four times this for data loading, saves and evaluation),
    and the time after which a stopped process is a hang."""
    hang_grace_s: Annotated[float, Field(ge=0, le=86_400)] | Literal["auto"] = "auto"
    """Seconds that a stalled run may show no sign of work before it is restarted, within the phase's timeout. 0
    restarts it as soon as it is stalled. auto: until that timeout, or 0 if hang_floor_s or hang_factor is set."""
    silence_s: Annotated[Seconds, CUSTOM] = 1800.0
    """Alert after a custom script without any progress signal has written neither output nor a checkpoint for this
    long. Nothing is killed."""
    log_mb_per_hour: Annotated[float, Field(ge=0)] = 256.0
    """Output that one node may add to its log, in MB per hour; a quarter of it may come at once. Beyond that, only the
    newest lines are kept and an alert is sent. 0 disables the limit."""
    node_silent_s: Annotated[float, Field(ge=2, le=3600)] = 12.0
    """A node counts as lost after this long without a heartbeat, if other nodes still send theirs."""
    slow_factor: Annotated[float, Field(ge=1.05, le=100)] = 1.3
    """Steps count as slow at this multiple of the run's usual step time, if that exceeds its normal variation."""
    slow_s: Annotated[float, Field(ge=10, le=86_400)] = 180.0
    """Seconds of slow training before an alert is sent. Slowness never kills a job."""
    on_slow: Annotated[Literal["ignore", "tell", "replace"], TRAINER.only("replace")] = "tell"
    """Action on slow steps. tell: send an alert. replace: also swap a straggler for a spare node after
    slow_replace_s and a checkpoint."""
    slow_replace_s: Annotated[Seconds, TRAINER] = 1800.0
    """Seconds that a node must be slow before on_slow = "replace" swaps it."""
    spike_sigma: Annotated[float, Field(ge=3, le=1000)] = 10.0
    """Spike threshold for loss and gradient norm, in robust standard deviations above the run's median."""
    on_loss_spike: Annotated[
        Literal["ignore", "tell", "rollback", "stop"], TRAINER.only("rollback", "stop")
    ] = "tell"
    """Action on a sustained spike of loss or gradient norm. tell: send an alert. rollback: restart from an earlier
    checkpoint and skip the affected data. NaN and infinity follow numerics.on_nan."""
    on_loss_scale: Annotated[Literal["ignore", "tell", "rollback", "stop"], TRAINER] = "tell"
    """Action when the fp16 loss scale reaches its minimum, where gradients start to underflow."""
    unknown_alert_s: Annotated[float, Field(ge=10, le=86_400)] = 300.0
    """Alert after the state has been unknown for this long (Slurm or the file system not responding). Nothing is
    killed."""

    @field_validator("hang_grace_s", mode="wrap")
    @classmethod
    def _one_error_for_both_types(cls, value: Any, validate: ValidatorFunctionWrapHandler) -> Any:
        try:
            return validate(value)
        except ValidationError:
            raise ValueError(Message("stall.invalid_grace")) from None

    @model_validator(mode="before")
    @classmethod
    def _explicit_limit_has_no_grace(cls, value: Any) -> Any:
        """Recorded here, because run.toml lists every setting and cannot tell later which ones were given."""
        if isinstance(value, dict) and any(name in value for name in HANG_LIMITS):
            return {"hang_grace_s": 0.0, **value}
        return value

    @property
    def grace_s(self) -> float:
        """The grace period in effect."""
        if self.hang_grace_s != "auto":
            return self.hang_grace_s
        return _GRACE_S if all(map(self.is_default, HANG_LIMITS)) else 0.0

    def is_default(self, name: str) -> bool:
        """Whether this setting has its default value."""
        return bool(getattr(self, name) == type(self).model_fields[name].default)

    def contradictions(self) -> list[str]:
        if not self.log_pattern:
            return []
        try:
            groups = re.compile(self.log_pattern).groupindex
        except (re.error, OverflowError, RecursionError) as error:
            return [located("log_pattern", Message("signals.bad_pattern", error=str(error)))]
        return [] if "step" in groups else [located("log_pattern", Message("signals.pattern_without_step"))]
