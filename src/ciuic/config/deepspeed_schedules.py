"""DeepSpeed's learning-rate schedulers as functions of progress. Tests compare them with its classes.

`done` is the number of completed steps (fractional if the batch has changed); results are fractions of optimizer.lr.
"""

import math

from ciuic.config.sections.schedule import OneCycle, RangeTest

_CYCLE_BETA2 = 0.99  # DeepSpeed's OneCycle sets this whenever it cycles the momentum


def range_test(settings: RangeTest, done: float) -> float:
    """LRRangeTest: the rate grows without limit."""
    intervals = done / settings.lr_range_test_step_size
    intervals = math.floor(intervals) if settings.lr_range_test_staircase else intervals
    return 1 + settings.lr_range_test_step_rate * intervals


def one_cycle(settings: OneCycle, floor: float, done: float) -> float:
    """OneCycle: from the floor to the peak and back, then an optional decay."""
    height, decay = _cycle_position(settings, done)
    return (floor + (1 - floor) * height) / (1 + settings.decay_lr_rate * decay)


def one_cycle_betas(settings: OneCycle, done: float) -> tuple[float, float]:
    """Adam's betas under OneCycle: the momentum is low while the rate is high, and in the very first step."""
    low, high = settings.cycle_min_mom, settings.cycle_max_mom
    height, decay = _cycle_position(settings, done)
    momentum = (high - (high - low) * height) * (1 + settings.decay_mom_rate * decay)
    return (momentum if done else low), _CYCLE_BETA2


def _cycle_position(settings: OneCycle, done: float) -> tuple[float, float]:
    """The height within the cycle (0 to 1), and the number of decay intervals since its end."""
    up, stairs = settings.cycle_first_step_size, settings.cycle_first_stair_count
    down = up if settings.cycle_second_step_size < 0 else settings.cycle_second_step_size
    if done >= up + down:
        return 0.0, (done - up - down) / settings.decay_step_size if settings.decay_step_size else 0.0
    distance, length = (done, up) if done <= up else (up + down - done, down)
    if done > up and settings.cycle_second_stair_count >= 0:
        stairs = settings.cycle_second_stair_count
    return (distance * stairs // length / stairs if stairs else distance / length), 0.0
