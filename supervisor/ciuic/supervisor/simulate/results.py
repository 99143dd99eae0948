"""Run replicas of a scenario and compute their summary, bottleneck and sensitivity."""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from statistics import fmean, stdev
from typing import Any, cast

from ciuic.formats.checkpoints.interval import best_interval
from ciuic.formats.snapshots.records import Tier
from ciuic.messages import Message, text
from ciuic.supervisor.simulate.closed_forms import Saving, ettr, ettr_tiered, spares_needed
from ciuic.supervisor.simulate.distributions import Distribution
from ciuic.supervisor.simulate.ledger import Loss
from ciuic.supervisor.simulate.memory_costs import MemoryCosts, memory_costs, why_off
from ciuic.supervisor.simulate.output import SnapshotCosts, Summary
from ciuic.supervisor.simulate.scenario import DAY_S, HOUR_S, Kind, Scenario
from ciuic.supervisor.simulate.world import SimulatedCluster

DEFINITION = Message("simulate.definition")

_LEAST_REPLICAS, _MOST_REPLICAS, _FAULTS = 3, 20, 300


@dataclass(frozen=True, kw_only=True)
class Replica:
    """What one run of the scenario came to. Seconds."""

    ettr: float
    elapsed_s: float
    useful_s: float
    trained_s: float
    lost_s: Mapping[Loss, float]
    faults: Mapping[str, int]
    counts: Mapping[str, int]
    interval_s: float = 0.0  # the mean between two checkpoints, in a run with snapshots


@dataclass(frozen=True, kw_only=True)
class Result:
    """All replicas of one scenario."""

    scenario: Scenario
    interval_s: float
    seed: int
    replicas: tuple[Replica, ...]
    memory: MemoryCosts | None = None

    def mean_count(self, name: str) -> float:
        return fmean(item.counts[name] for item in self.replicas)

    @property
    def best_interval_s(self) -> float:
        """Between two checkpoints, for the failures that go back to one."""
        mtbf_s = self.scenario.mtbf_s
        if self.memory:
            mtbf_s = self.elapsed_s / (self.mean_count("rollbacks") or 1)
        return best_interval(mtbf_s, self.scenario.checkpoint_cost)

    @property
    def best_snapshot_steps(self) -> int:
        """The interval between snapshots that loses least, and at which none waits for the previous one."""
        if self.memory is None:
            return 0
        scenario = self.scenario
        best_s = min(best_interval(scenario.mtbf_s, self.memory.stall_s), scenario.horizon_s)
        return max(1, round(best_s / scenario.step_s), math.ceil(self.memory.sealed_s / scenario.step_s))

    @property
    def ettr(self) -> float:
        """Mean over the replicas."""
        return fmean(item.ettr for item in self.replicas)

    @property
    def losses(self) -> dict[Loss, float]:
        """Mean seconds by cause."""
        return {loss: fmean(item.lost_s[loss] for item in self.replicas) for loss in Loss}

    @property
    def elapsed_s(self) -> float:
        return fmean(item.elapsed_s for item in self.replicas)

    @property
    def false_kills_per_1000_h(self) -> float:
        """Restarts for a healthy stall, per 1,000 elapsed hours."""
        kills = fmean(item.counts.get("false_kills", 0) for item in self.replicas)
        return kills / self.elapsed_s * 1000 * HOUR_S

    @property
    def bottleneck(self) -> Loss:
        """What takes most of the lost time."""
        losses = self.losses
        return max(losses, key=lambda loss: losses[loss])

    @property
    def expected(self) -> float | None:
        """The closed form with this run's own mean time between failures and dead time; None without failures or with stalls.

        For exponential failures it and the simulation agree: a check of the one by the other.
        """
        faults = sum(sum(item.faults.values()) for item in self.replicas)
        if not faults or self.scenario.stalls:
            return None
        trained = sum(item.trained_s for item in self.replicas)
        dead = sum(sum(item.lost_s.values()) - _inside(item.lost_s) for item in self.replicas)
        scenario = self.scenario
        disk = Saving(interval=self.interval_s, stall=scenario.checkpoint_cost, lag=scenario.checkpoint_lag)
        if self.memory is None:
            return ettr(trained / faults, dead / faults, disk.interval, disk.stall, disk.lag)
        costs, mean_faults = self.memory, faults / len(self.replicas)
        local = self.mean_count("resumes_memory") / mean_faults
        memory = Saving(
            interval=costs.interval_steps * scenario.step_s,
            stall=costs.stall_s,
            lag=local * costs.held_s + (1 - local) * costs.sealed_s,
        )
        disk_share = self.mean_count("rollbacks") / mean_faults
        return ettr_tiered(trained / faults, dead / faults, disk, memory, disk_share)


def enough_replicas(scenario: Scenario) -> int:
    """So many that the mean tells more than luck does, within seconds: where nothing is decided all are cheap."""
    if scenario.downtime:
        return _MOST_REPLICAS
    if math.isinf(scenario.mtbf_s):
        return _LEAST_REPLICAS
    return min(
        _MOST_REPLICAS, max(_LEAST_REPLICAS, math.ceil(_FAULTS * scenario.mtbf_s / scenario.horizon_s))
    )


def simulate(scenario: Scenario, *, replicas: int, seed: int) -> Result:
    """Run the scenario so many times, each with random numbers of its own that `seed` decides."""
    config = scenario.config
    found = tuple(_replica(SimulatedCluster(scenario, seed, number / replicas)) for number in range(replicas))
    memory = memory_costs(scenario)
    interval_s = fmean(item.interval_s for item in found) if memory else scenario.interval_s(config)
    return Result(scenario=scenario, interval_s=interval_s, seed=seed, replicas=found, memory=memory)


def _replica(world: SimulatedCluster) -> Replica:
    world.run()
    ledger, counts = world.ledger, world.counts
    return Replica(
        ettr=ledger.ettr,
        elapsed_s=ledger.elapsed_s,
        useful_s=ledger.useful_s,
        trained_s=world.trained_s,
        lost_s=dict(ledger.lost_s),
        faults=dict(counts.faults),
        counts={
            "restarts_in_place": counts.in_place,
            "jobs": counts.jobs,
            "time_limits": counts.time_limits,
            "gave_up": counts.gave_up,
            "lemon_faults": counts.lemon_faults,
            "nodes_excluded": len(counts.excluded),
            "most_nodes_in_repair": counts.most_in_repair,
            "stalls": counts.stalls,
            "false_kills": counts.false_kills,
            **{f"resumes_{tier}": counts.resumes[tier] for tier in (Tier.MEMORY, Tier.PEER, Tier.DISK)},
            "flushes": counts.flushes,
            **({"rollbacks": world.memory.rollbacks} if world.memory else {}),
        },
        interval_s=world.memory.interval_s if world.memory else 0.0,
    )


def _inside(lost: Mapping[Loss, float]) -> float:
    """Lost while workers run: not dead time."""
    return lost[Loss.REPEATED] + lost[Loss.CHECKPOINT] + lost[Loss.SNAPSHOT]


@dataclass(frozen=True, kw_only=True)
class Change:
    """One number changed, everything else and all random numbers the same."""

    what: str
    ettr: float
    gain: float


def sensitivity(result: Result) -> tuple[Change, ...]:
    """What each change would do, the most helpful first."""
    base = result.ettr
    found = []
    for what, scenario in variants(result).items():
        other = simulate(scenario, replicas=len(result.replicas), seed=result.seed).ettr
        found.append(Change(what=what, ettr=other, gain=other - base))
    return tuple(sorted(found, key=lambda change: -change.gain))


def variants(result: Result) -> dict[str, Scenario]:
    """Scenarios with one change each. Only what this scenario has: no spares where no node is ever lost."""
    scenario, every = result.scenario, result.interval_s
    best = result.best_interval_s
    changes: dict[str, dict[str, Any]] = {
        Message("simulate.change_interval", seconds=every / 2): {"interval": every / 2},
        Message("simulate.change_interval", seconds=2 * every): {"interval": 2 * every},
    }
    if scenario.interval != "auto" and math.isfinite(best):
        changes[Message("simulate.change_auto_interval", seconds=max(best, scenario.step_s))] = {
            "interval": "auto"
        }
    for name in ("checkpoint_cost", "checkpoint_lag"):
        if value := getattr(scenario, name):
            changes[Message("simulate.change_halved", name=name)] = {name: value / 2, "interval": every}
    decided = ("restart", "start", "queue", "repair")
    for name in ("load", *(("downtime",) if scenario.downtime else decided)):
        law: Distribution = getattr(scenario, name)
        if law.mean:
            changes[Message("simulate.change_halved", name=name)] = {name: law.scaled(0.5)}
    changes |= _rates(scenario) | _detections(scenario) | _snapshots(result)
    if scenario.kinds.get(Kind.NODE) and not scenario.cluster and not scenario.downtime:
        for spares in sorted({0, scenario.spares // 2, max(4, 2 * scenario.spares)} - {scenario.spares}):
            changes[Message("simulate.change_spares", count=spares)] = {"spares": min(1000, spares)}
    return {what: scenario.model_copy(update=change) for what, change in changes.items()}


def _rates(scenario: Scenario) -> dict[str, dict[str, Any]]:
    if scenario.trace or scenario.gaps:
        return {}
    name = "stops" if scenario.stops else "mtbf_h" if scenario.mtbf_h else "rate"
    value = getattr(scenario, name)
    halved, doubled = (value * 2, value / 2) if name == "mtbf_h" else (value / 2, value * 2)
    whole = int if name == "stops" else float
    return {
        Message("simulate.change_fewer_faults"): {name: whole(halved)},
        Message("simulate.change_more_faults"): {name: whole(doubled)},
    }


def _detections(scenario: Scenario) -> dict[str, dict[str, Any]]:
    if not scenario.kinds.get(Kind.HANG):
        return {}
    late = scenario.detect.model_copy(update={"hang": Distribution(first=600.0)})
    return {Message("simulate.change_hang_timeout"): {"detect": late}}


def _snapshots(result: Result) -> dict[str, dict[str, Any]]:
    if result.memory is None:
        return {}
    policy, memory, steps = result.scenario.policy, result.scenario.memory, result.best_snapshot_steps

    def with_setting(**setting: object) -> dict[str, Any]:
        return {"policy": policy | {"checkpoint": policy.get("checkpoint", {}) | setting}}

    changes: dict[str, dict[str, Any]] = {Message("simulate.change_no_snapshots"): with_setting(memory=False)}
    if steps != result.memory.interval_steps and math.isfinite(result.scenario.mtbf_s):
        what = Message("simulate.change_snapshot_interval", count=steps)
        changes[what] = with_setting(memory_interval_steps=steps)
    for name in ("overhead_s", "restore_s", "device_gb_s", "network_gb_s"):
        if value := getattr(memory, name):
            halved = memory.model_copy(update={name: value / 2})
            changes[Message("simulate.change_halved", name=f"memory.{name}")] = {"memory": halved}
    return changes


def advice(result: Result, lang: str = "en") -> str:
    """What the largest loss is made of, with its figures."""
    scenario, loss = result.scenario, result.bottleneck
    if not result.losses[loss]:
        return text("simulate.no_loss", lang)
    repaired = scenario.node_rate * scenario.nodes * scenario.repair.mean
    job_s = min(scenario.config.job.time_limit_min * 60, scenario.horizon_s)
    return text(
        "simulate.advice_repeated_snapshots"
        if result.memory and loss is Loss.REPEATED
        else f"simulate.advice_{loss}",
        lang,
        **_snapshot_figures(result),
        restart=scenario.restart.mean,
        downtime=scenario.downtime.mean if scenario.downtime else 0.0,
        load=scenario.load.mean,
        start=scenario.start.mean,
        queue=scenario.queue.mean,
        lost_nodes=job_s / scenario.mtbf_s * _node_share(scenario),
        every=result.interval_s,
        lag=scenario.checkpoint_lag,
        cost=scenario.checkpoint_cost,
        best=max(result.best_interval_s, scenario.step_s),
        repaired=repaired,
        spares=spares_needed(repaired),
        person=scenario.person.mean / 3600,
        planned=scenario.planned.mean,
        planned_h=scenario.planned_every_h,
    )


def _snapshot_figures(result: Result) -> dict[str, float]:
    costs = result.memory
    if costs is None:
        return {}
    return {
        "snapshot_s": costs.interval_steps * result.scenario.step_s,
        "snapshot_ms": costs.stall_s * 1000,
        "best_steps": result.best_snapshot_steps,
        "restore": costs.peer_restore_s,
        "flush": costs.flush_s,
        "rollbacks": result.mean_count("rollbacks"),
    }


def _node_share(scenario: Scenario) -> float:
    return (scenario.kinds.get(Kind.NODE, 0.0) + scenario.kinds.get(Kind.SLOW, 0.0)) / sum(
        scenario.kinds.values()
    )


def facts(result: Result) -> Summary:
    """For programs."""
    values = [item.ettr for item in result.replicas]
    losses, elapsed = result.losses, result.elapsed_s
    faults: Counter[str] = Counter()
    for item in result.replicas:
        faults.update(item.faults)
    count = len(result.replicas)
    names = result.replicas[0].counts
    return {
        "version": 1,
        "simulated": True,
        "ettr": round(result.ettr, 6),
        "ettr_with_spares": round(_with_spares(result), 6),
        "definition": DEFINITION,
        "losses": {loss: round(seconds, 3) for loss, seconds in losses.items()},
        "loss_shares": {loss: round(seconds / elapsed, 6) for loss, seconds in losses.items()},
        "bottleneck": {
            "cause": result.bottleneck,
            "share": round(losses[result.bottleneck] / elapsed, 6),
            "what": advice(result),
        },
        "expected": None if result.expected is None else round(result.expected, 6),
        "elapsed_s": round(elapsed, 3),
        "useful_s": round(fmean(item.useful_s for item in result.replicas), 3),
        "gpu_hours_lost": round(_gpu_hours(result), 1),
        "replicas": count,
        "seed": result.seed,
        "spread": {
            "sd": round(stdev(values), 6) if count > 1 else 0.0,
            "min": min(values),
            "max": max(values),
        },
        "faults": {kind: number / count for kind, number in sorted(faults.items())},
        "counts": {name: result.mean_count(name) for name in names},
        "false_kills_per_1000_h": round(result.false_kills_per_1000_h, 3),
        "interval_s": round(result.interval_s, 3),
        "mtbf_s": round(result.scenario.mtbf_s, 3) if math.isfinite(result.scenario.mtbf_s) else None,
        "snapshots": cast("SnapshotCosts", asdict(result.memory)) if result.memory else None,
        "snapshots_off": why_off(result.scenario),
        "inputs": result.scenario.model_dump(mode="json", exclude={"trace", "gaps"}),
    }


def _with_spares(result: Result) -> float:
    """The ratio of all nodes that the job holds: idle spares count as lost."""
    scenario = result.scenario
    return result.ettr * scenario.nodes / (scenario.nodes + scenario.spares)


def _gpu_hours(result: Result) -> float:
    scenario = result.scenario
    days = sum(result.losses.values()) / DAY_S
    return days * 24 * scenario.nodes * scenario.gpus_per_node
