"""Fault detection latency of the real detector under a given configuration."""

from collections.abc import Callable

from ciuic.config import RunConfig
from ciuic.formats.journal.history import History
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.simulate import observations
from ciuic.supervisor.simulate.scenario import Kind

_CLOSE_S = 0.01
_NEVER_S = 1e6


def notice_s(
    kind: Kind, config: RunConfig, history: History, usual_s: float, *, alone: bool, step: int = 2
) -> float:
    """Youngest age (s) of this fault at which a poll of it is a failure. What beat and tick add is not in it.

    `history` stands where the run trains; `alone`: the job has one node, so that no other's beat tells its
    silence from a silent file system.
    """
    names = ("n0",) if alone else ("n0", "n1", "n2")
    calm = observations.training(history.at, names, step=step, resume_step=0, usual_s=usual_s)

    def is_seen(age_s: float) -> bool:
        return judge(observations.failing(calm, kind, names[:1], age_s), history, config, 0.0).failed

    return first_age_s(is_seen)


def first_age_s(is_seen: Callable[[float], bool]) -> float:
    """The least age (s) for which this holds, as it does for every greater one."""
    if is_seen(0.0):
        return 0.0
    low, high = 0.0, 1.0
    while not is_seen(high):
        low, high = high, 2 * high
        if high > _NEVER_S:
            raise ValueError("the fault is never judged a failure")
    while high - low > _CLOSE_S:
        middle = (low + high) / 2
        low, high = (low, middle) if is_seen(middle) else (middle, high)
    return high
