"""[schedule]: the learning rate over the run."""

from typing import Literal

from pydantic import Field

from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located

Curve = Literal[
    "cosine", "quarter_cosine", "as_printed", "wsd", "constant", "linear", "one_cycle", "range_test"
]


class OneCycle(Section):
    """kind = "one_cycle": DeepSpeed's OneCycle between floor_ratio * lr and lr, with its parameter names."""

    cycle_first_step_size: int = Field(default=2000, ge=1)
    """Steps in which the rate rises."""
    cycle_second_step_size: int = Field(default=-1, ge=-1)
    """Steps in which it falls; -1: as many as it rises."""
    cycle_first_stair_count: int = Field(default=0, ge=0)
    """Stairs of the rise; 0: a straight line."""
    cycle_second_stair_count: int = Field(default=-1, ge=-1)
    """Stairs of the fall; -1: as many as the rise has."""
    decay_step_size: int = Field(default=0, ge=0)
    """Steps in one decay interval after the cycle; 0: no decay."""
    decay_lr_rate: float = Field(default=0.0, ge=0)
    """After n intervals the rate is divided by 1 + n * decay_lr_rate."""
    cycle_momentum: bool = True
    """Cycle Adam's beta1 opposite to the rate, with beta2 = 0.99."""
    cycle_min_mom: float = Field(default=0.8, ge=0, lt=1)
    """beta1 at the peak rate."""
    cycle_max_mom: float = Field(default=0.9, ge=0, lt=1)
    """beta1 at the lowest rate."""
    decay_mom_rate: float = Field(default=0.0, ge=0)
    """After n intervals beta1 is multiplied by 1 + n * decay_mom_rate."""


class RangeTest(Section):
    """kind = "range_test": DeepSpeed's LRRangeTest, starting at lr, with its parameter names."""

    lr_range_test_step_size: int = Field(default=2000, ge=1)
    """Steps in one interval."""
    lr_range_test_step_rate: float = Field(default=1.0, ge=0)
    """Growth per interval, as a multiple of lr."""
    lr_range_test_staircase: bool = False
    """Raise the rate once per interval instead of at every step."""


class Schedule(Section):
    """Warm-up layer by layer, then annealing, both over consumed tokens. `ciuic check CONFIG --plot` draws it.

    The rate is computed from this section before each step: a resume with other values follows them at once.
    """

    kind: Curve = "cosine"
    """Decay after the warm-up. cosine: half a cosine period down to the floor. quarter_cosine: steepest at the end.
    as_printed: the published formula cos(π·(1-p)/2) taken literally, which rises from 0. wsd: constant, then
    linear. Also constant and linear. one_cycle and range_test have their own tables and no warm-up."""
    unit: Literal["tokens", "steps"] = "steps"
    """Unit of warmup and length. Steps are converted to tokens (global_batch_size * sequence_length each), so the
    schedule stays valid if the batch size changes."""
    warmup: int = Field(default=0, ge=0)
    """Warm-up length in `unit`. A recipe may give a share of the run (0.03 or "3%"), which is stored rounded up."""
    warmup_type: Literal["linear", "log"] = "linear"
    """Shape of the rise. log is DeepSpeed's default: log(step) / log(warm-up steps)."""
    warmup_min_ratio: float = Field(default=0.0, ge=0)
    """Rate at the start of the warm-up, as a fraction of the peak."""
    deepspeed_timing: bool = False
    """Count steps as DeepSpeed's schedulers do, which lag by one or two steps. Set by a `scheduler` in the JSON."""
    layerwise: bool = True
    """Layer i warms up for warmup * i / layers: the embedding and layer 0 start at once, the last layer comes last.
    false, the default with [model] init_from, gives every layer the whole warm-up."""
    length: int = Field(default=0, ge=0)
    """End of the decay, in `unit`; 0 uses the length of the run. The rate is constant afterwards."""
    floor_ratio: float = Field(default=0.1, ge=0, le=1)
    """Final learning rate as a fraction of the peak (cosine, quarter_cosine, wsd, linear, one_cycle)."""
    decay_share: float = Field(default=0.2, gt=0, le=1)
    """wsd: the final fraction of the schedule after warm-up in which the rate decays."""
    adaptive_from: float = Field(default=0, ge=0, lt=1)
    """Fraction of training after which annealing speeds up while the smoothed loss plateaus and slows down while it
    improves. The end point is unchanged. 0 disables."""
    adaptive_slowest: float = Field(default=0.5, gt=0, le=1)
    """Slowest speed of adaptive annealing; 1 is the speed without it."""
    adaptive_fastest: float = Field(default=2.0, ge=1)
    """Fastest speed of adaptive annealing."""
    adaptive_smoothing: float = Field(default=0.02, gt=0, le=0.5)
    """Smoothing window of the loss, as a fraction of training. Larger values react more slowly."""
    adaptive_improvement: float = Field(default=0.1, gt=0)
    """Relative loss improvement, extrapolated to the whole training, at which annealing keeps its nominal speed.
    Twice as much gives the slowest speed, none the fastest."""
    one_cycle: OneCycle = Field(default_factory=OneCycle)
    """Used with kind = "one_cycle"."""
    range_test: RangeTest = Field(default_factory=RangeTest)
    """Used with kind = "range_test"."""

    def contradictions(self) -> list[str]:
        """Problems between keys of this section."""
        found: list[str] = []
        if self.length and self.warmup > self.length and not self.deepspeed_timing:
            found.append(
                located(
                    "warmup",
                    Message("config.warmup_too_long", warmup=self.warmup, unit=self.unit, length=self.length),
                )
            )
        if self.warmup and self.kind in {"one_cycle", "range_test"}:
            found.append(located("warmup", Message("config.no_warmup", kind=self.kind)))
        if self.adaptive_from and self.kind in {"constant", "as_printed", "one_cycle", "range_test"}:
            found.append(located("adaptive_from", Message("config.no_annealing", kind=self.kind)))
        return found
