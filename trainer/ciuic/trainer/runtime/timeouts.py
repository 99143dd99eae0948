"""The trainer's own timeouts, which must not end a stall that the supervisor would wait for (design rule 8)."""

import math

from ciuic.config import RunConfig
from ciuic.config.sections.deepspeed import DeepSpeed
from ciuic.config.sections.monitor import Monitor

_FLOORS = 4  # as the supervisor allows for storage, see supervisor/ciuic/supervisor/core/detect/timeouts.py
_MARGIN_S = 60  # so that the supervisor judges first, and has the stacks


def collective_timeout_s(config: RunConfig) -> int:
    """Ranks wait in a collective while another one compiles, saves or evaluates. A timeout that was set stays."""
    timeout_s, monitor = config.deepspeed.timeout_s, config.monitor
    if not config.managed or timeout_s != DeepSpeed().timeout_s:
        return timeout_s
    ceilings = (
        monitor.step_s,
        monitor.first_step_s,
        monitor.compile_s,
        monitor.load_s,
        monitor.evaluate_s,
        monitor.save_s,
    )
    return max(timeout_s, math.ceil(max(ceilings)) + _MARGIN_S)


def write_timeout_s(monitor: Monitor, longest_s: float | None, *, fatal: bool) -> float:
    """How long a checkpoint write may stand still before it is reported or, if `fatal`, ends the worker.

    `longest_s`: the longest standstill of the saves so far; None before the first.
    """
    if longest_s is None or (fatal and monitor.grace_s):
        return monitor.save_s
    learned = max(_FLOORS * monitor.hang_floor_s, monitor.hang_factor * longest_s)
    return min(monitor.save_s, learned + monitor.grace_s)
