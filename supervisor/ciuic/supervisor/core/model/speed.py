"""What limits a run's speed, from the times of its ranks. Pure.

All ranks take equally long for a step, because they wait for each other. So a rank is slow if it *arrives* late:
its own work up to some point of the step takes longer than the median rank's. A wait that could not be measured
appears as work, but can never make a rank later than the one that it waits for.

Without a slow rank, the rank that waits least shows the cost of communication, once the waiting is taken off that
the scatter between ranks explains: every step is as slow as its slowest rank.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import sub
from statistics import NormalDist, median_low
from typing import Literal, NamedTuple

from ciuic.formats.protocol.speed import APART, COMPUTE, ENDED, GROUPS, LAST_STAGE, PHASES, Details, total
from ciuic.supervisor.core.model.observation import Observation

_ORDER = ("optimizer", "other", "data", "forward", "backward")  # from one exchange of gradients to the next
_LATE, _LATE_OF_STEP = 0.10, 0.05  # of the median rank's work, and of the step
_SIGMAS = 2.5  # standard errors beyond what the latest of that many ranks shows by chance
_MINOR = 4.0  # a slow rank is not the verdict beside something that costs this many times as much
_SIZE_EXPLAINS = 0.4  # attention makes time grow up to the square of the length
_SHARE = 0.15  # of the step, from which something other than computing limits it
_COMMUNICATION_SHARE = 0.25
_UNEVEN = 0.05  # the relative deviation of the batches' sizes
LimitedBy = Literal["compute", "data", "communication", "saves", "evaluation"]
LIMITS: dict[str, LimitedBy] = {
    "data": "data",
    "communication": "communication",
    "save": "saves",
    "evaluate": "evaluation",
}


class RankSpeed(NamedTuple):
    rank: int
    node: str
    spent: Mapping[str, float]
    details: Details

    @property
    def work_s(self) -> float:
        return total(self.spent, _ORDER)

    @property
    def grown(self) -> str:
        """The key of GROUPS that has grown most since its fastest steps; empty if they were hardly faster."""
        return ("", *GROUPS)[int(self.details.grown)]


@dataclass(frozen=True, kw_only=True)
class Limit:
    """`cause`: a key of LIMITS, or compute, other, lengths, scatter or pipeline. `cost_s`: its part of each step.

    `slow`: the ranks that the others wait for, the latest first. It spends `own_s` on the cause, the median `usual_s`.
    """

    cause: str
    cost_s: float
    slow: tuple[RankSpeed, ...] = ()
    own_s: float = 0.0
    usual_s: float = 0.0
    phase: str = ""
    size_ratio: float = 1.0

    @property
    def limited_by(self) -> LimitedBy:
        return LIMITS.get(self.cause, "compute")


@dataclass(frozen=True, kw_only=True)
class Speed:
    """`step_s` includes saves and evaluations. `straggler` is the `limit` unless something else costs far more."""

    ranks: tuple[RankSpeed, ...]
    step_s: float
    limit: Limit
    straggler: Limit | None

    def per_second(self, name: str) -> float | None:
        """Samples or tokens of all ranks. The stages of a pipeline share theirs."""
        counts = [getattr(item.details, name) for item in self.ranks]
        known = all(counts) and not any(item.details.stage for item in self.ranks)
        return sum(counts) / self.step_s if known else None

    @property
    def mfu(self) -> float | None:
        seconds = [item.details.tokens * item.details.token_s for item in self.ranks]
        return (
            sum(seconds) / len(seconds) / self.step_s if all(seconds) and self.per_second("tokens") else None
        )

    def phases(self, rank: RankSpeed) -> dict[str, float]:
        """Seconds per step. Waiting is the rest of the step, and so includes the other ranks' saves."""
        found = {phase: rank.spent.get(phase, 0.0) for phase in PHASES}
        rest = self.step_s - rank.work_s - total(rank.spent, APART)
        return found | ({"wait": round(max(0.0, rest), 5)} if len(self.ranks) > 1 else {})


def speed_of(observation: Observation) -> Speed | None:
    """Of the ranks that run, or else of those that have ended. None before any has timed some steps."""
    by_rank: dict[int, RankSpeed] = {}
    for node, beat in observation.current_beats.items():
        ended = beat.health.get(ENDED, {})
        for rank, spent, details in ended["ranks"] if ended.get("generation") == beat.generation else ():
            by_rank.setdefault(rank, RankSpeed(rank, node, spent, Details.of(details)))
        by_rank |= {
            it.rank: RankSpeed(it.rank, node, it.spent, Details.of(it.details))
            for it in beat.workers
            if it.spent
        }
    ranks = [by_rank[rank] for rank in sorted(by_rank)]
    return diagnose(ranks) if ranks else None


def diagnose(ranks: Sequence[RankSpeed]) -> Speed:
    saver = max(ranks, key=lambda item: total(item.spent, APART))
    step_s = saver.details.step_s or max(sum(item.spent.values()) for item in ranks)
    straggler = _straggler(ranks, step_s)
    computing = Limit(cause="compute", cost_s=median_low(total(item.spent, COMPUTE) for item in ranks))
    common = max(_common_limits(ranks, step_s), key=lambda item: item.cost_s, default=None)
    minor = straggler and common and common.cost_s > _MINOR * straggler.cost_s
    limit = (None if minor else straggler) or common or computing
    return Speed(ranks=tuple(ranks), step_s=step_s, limit=limit, straggler=straggler)


def _common_limits(ranks: Sequence[RankSpeed], step_s: float) -> Iterator[Limit]:
    """What takes a large part of the step, without being one rank's fault."""

    def typical(name: str) -> float:
        return float(median_low(getattr(item.details, name) for item in ranks))

    costs = {phase: median_low(item.spent.get(phase, 0.0) for item in ranks) for phase in ("data", "other")}
    costs |= {phase: max(item.spent.get(phase, 0.0) for item in ranks) for phase in APART}
    wait_s = min(item.spent.get("wait", 0.0) for item in ranks) if len(ranks) > 1 else 0.0
    data_sd, work_sd = typical("data_sd"), typical("work_sd")
    scatter_s = min(wait_s, _largest_of(len(ranks)) * math.hypot(data_sd, work_sd))
    if data_sd > work_sd:
        costs["data"] += scatter_s
    elif 2 * scatter_s > wait_s:
        costs["lengths" if typical("size_sd") > _UNEVEN * typical("size") else "scatter"] = wait_s
    if (wait_s - scatter_s) >= max(scatter_s, _COMMUNICATION_SHARE * step_s):
        costs["pipeline" if typical("stage") else "communication"] = wait_s - scatter_s
    return (Limit(cause=cause, cost_s=cost) for cause, cost in costs.items() if cost >= _SHARE * step_s)


def _largest_of(count: int) -> float:
    """The expected largest of so many standard normal values (Blom's approximation)."""
    return NormalDist().inv_cdf((count - 0.375) / (count + 0.25))


def _straggler(ranks: Sequence[RankSpeed], step_s: float) -> Limit | None:
    """The last stage of a pipeline has more to do, so its ranks are compared with each other first."""
    last = [item for item in ranks if item.details.stage == LAST_STAGE]
    others = [item for item in ranks if item.details.stage != LAST_STAGE]
    found = max(filter(None, (_latest(it, step_s) for it in (last, others))), key=_cost, default=None)
    if found or not (last and others):
        return found
    stages = [max(group, key=lambda item: item.work_s) for group in (last, others)]
    if (found := _latest(stages, step_s)) is None or found.cause == "data":
        return found
    slow = tuple(last if found.slow[0] in last else others)
    return Limit(cause="pipeline", cost_s=found.cost_s, slow=slow, own_s=found.own_s, usual_s=found.usual_s)


def _cost(limit: Limit) -> float:
    return limit.cost_s


def _latest(ranks: Sequence[RankSpeed], step_s: float) -> Limit | None:
    if len(ranks) < 2:
        return None
    # Saves come between the optimizer and the next pass. They delay a rank, but do not make it a slow one.
    arrivals = [
        list(accumulate((item.spent.get(phase, 0.0) for phase in _ORDER), initial=item.details.apart_s))
        for item in ranks
    ]
    usual = [median_low(column) for column in zip(*arrivals, strict=True)]
    scatter = [math.hypot(item.details.data_sd, item.details.work_sd) for item in ranks]
    usual_sd, sigmas = median_low(scatter), _SIGMAS + _largest_of(len(ranks))
    least_s = max(_LATE * (usual[-1] - usual[0]), _LATE_OF_STEP * step_s)
    late = []
    for item, arrival, deviation in zip(ranks, arrivals, scatter, strict=True):
        late_s = max(map(sub, arrival, usual)) - max(0.0, arrival[0] - usual[0])
        if late_s >= max(
            least_s, sigmas * math.hypot(deviation, usual_sd) / math.sqrt(item.details.timed or 1)
        ):
            late.append((late_s, item))
    late = sorted(late, key=lambda pair: -pair[0])[: len(ranks) // 2]  # they may be late at different points
    return _explained(late[0][0], tuple(item for _, item in late), ranks) if late else None


def _explained(late_s: float, slow: tuple[RankSpeed, ...], ranks: Sequence[RankSpeed]) -> Limit:
    first, numbers = slow[0], {item.rank for item in slow}
    others = [item for item in ranks if item.rank not in numbers] or ranks
    usual = {phase: median_low(item.spent.get(phase, 0.0) for item in others) for phase in _ORDER}
    excess = {phase: max(0.0, first.spent.get(phase, 0.0) - usual[phase]) for phase in _ORDER}
    cause = max(("compute", "data", "other"), key=lambda name: total(excess, GROUPS[name]))
    longer_in = tuple(
        phase for phase in GROUPS[cause] if excess[phase]
    )  # the others may include unseen waits
    own_s, usual_s = total(first.spent, longer_in), total(usual, longer_in)
    size = median_low(item.details.size for item in others)
    ratio = first.details.size / size if size else 1.0
    longer = cause == "compute" and (ratio - 1) * usual_s >= _SIZE_EXPLAINS * (own_s - usual_s)
    return Limit(
        cause="lengths" if longer else cause,
        cost_s=late_s,
        slow=slow,
        own_s=own_s,
        usual_s=usual_s,
        phase=max(GROUPS[cause], key=excess.__getitem__),
        size_ratio=ratio,
    )
