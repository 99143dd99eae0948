"""[schedule]: the learning rate over the run."""

from typing import Literal

from pydantic import Field

from contract.config.sections.base import Section
from contract.errors import located
from contract.messages import Message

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
    """After the warm-up: half a cosine to the floor; a quarter of one (steepest at the end); the published formula
    cos(π·(1-p)/2) to the letter, which rises from 0; stay, then fall in a line (wsd); stay; fall in a line.
    one_cycle and range_test have tables of their own and no warm-up."""
    unit: Literal["tokens", "steps"] = "steps"
    """What warmup and length count. A step stands for global_batch_size * sequence_length tokens: the schedule runs on
    tokens, which stay true when the batch changes during the run."""
    warmup: int = Field(default=0, ge=0)
    """Length of the rise to the peak, in `unit`."""
    warmup_type: Literal["linear", "log"] = "linear"
    """Shape of the rise. log is DeepSpeed's default: log(step) / log(warm-up steps)."""
    warmup_min_ratio: float = Field(default=0.0, ge=0)
    """Rate at the start of the warm-up, as a fraction of the peak."""
    deepspeed_timing: bool = False
    """Count steps as DeepSpeed's schedulers do, which lag by one or two steps. Set by a `scheduler` in the JSON."""
    layerwise: bool = True
    """Layer i warms up for warmup * i / layers: the embedding and layer 0 start at once, the last layer comes last.
    false gives every layer the whole warm-up."""
    length: int = Field(default=0, ge=0)
    """End of the annealing, in `unit`; 0 is the run's target. Past the end the rate stays as it is there."""
    floor_ratio: float = Field(default=0.1, ge=0, le=1)
    """Last learning rate as a share of the peak (cosine, quarter_cosine, wsd, linear, one_cycle)."""
    decay_share: float = Field(default=0.2, gt=0, le=1)
    """wsd: the last so much of the annealing falls, the rest stays at the peak."""
    adaptive_from: float = Field(default=0, ge=0, lt=1)
    """From this share of the training on, annealing goes faster while the smoothed loss stands still and slower while
    it improves, and ends at the same place at the same time. 0: never."""
    adaptive_slowest: float = Field(default=0.5, gt=0, le=1)
    """Slowest speed of adaptive annealing; 1 is the speed without it."""
    adaptive_fastest: float = Field(default=2.0, ge=1)
    """Fastest speed of adaptive annealing."""
    adaptive_smoothing: float = Field(default=0.02, gt=0, le=0.5)
    """Share of the training over which the loss is smoothed. Larger is calmer and later."""
    adaptive_improvement: float = Field(default=0.1, gt=0)
    """The improvement at which annealing keeps its usual speed: by which share the loss would fall over a whole
    training at the present pace. Twice as much gives the slowest speed, none the fastest."""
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
