"""Snapshots in the simulation: their costs, the resume point, and a closed form."""

import pytest

from ciuic.formats.snapshots.records import Tier
from ciuic.supervisor.simulate import closed_forms as forms
from ciuic.supervisor.simulate.ledger import Loss
from ciuic.supervisor.simulate.memory_costs import MemoryCosts, memory_costs
from ciuic.supervisor.simulate.memory_tier import MemoryTier
from ciuic.supervisor.simulate.results import sensitivity, simulate
from ciuic.supervisor.simulate.scenario import Scenario
from ciuic.supervisor.simulate.world import SimulatedCluster
from tests.matrix import cases
from tests.supervisor.simulate.rows import PATIENT, stratified

# Copy 0.5 s, checksums 2 s, replication 4 s.
MEMORY = {
    "node_gb": 40,
    "device_gb_s": 10,
    "checksum_gb_s": 20,
    "network_gb_s": 10,
    "overhead_s": 0.05,
    "restore_s": 1,
}
NO_CAPS = {"memory_cpu_cores": 16, "memory_network_share": 1, "memory_interval_steps": 1}
RING = ("n0", "n1", "n2", "n3")


def scenario(memory: dict | None = None, checkpoint: dict | None = None, **changes) -> Scenario:
    values = {
        "nodes": 4,
        "days": 1,
        "step_s": 10,
        "interval": 3600,
        "checkpoint_cost": 5,
        "checkpoint_lag": 45,
        "load": 100,
        "memory": MEMORY | (memory or {}),
        "policy": {"checkpoint": NO_CAPS | (checkpoint or {})},
    }
    return Scenario.model_validate(values | changes)


def costs(**changes) -> MemoryCosts:
    found = memory_costs(scenario(**changes))
    assert found is not None
    return found


def automatic(checkpoint: dict | None = None, **changes) -> MemoryCosts:
    """In a run's first minute, unless `days` is given."""
    return costs(checkpoint={"memory_interval_steps": 0} | (checkpoint or {}), **{"days": 0.001} | changes)


def after(*kinds: str, **changes) -> SimulatedCluster:
    """A day with these faults; the first comes about 1,000 s after a checkpoint."""
    trace = [{"at_s": 29_900 + 10_000 * number, "kind": kind} for number, kind in enumerate(kinds)]
    world = SimulatedCluster(scenario(trace=trace, **changes), seed=1)
    world.run()
    assert world.ledger.elapsed_s == pytest.approx(world.scenario.horizon_s)
    return world


def trained(seconds: float, **changes) -> MemoryTier:
    tier = MemoryTier(scenario(**changes), costs(**changes))
    tier.train(seconds, 0.0, RING)
    return tier


def test_costs_follow_from_bytes_and_bandwidths() -> None:
    assert automatic() == MemoryCosts(
        interval_steps=1,
        stall_s=pytest.approx(0.05),
        held_s=0.5,
        sealed_s=6.5,
        replicated=True,
        local_restore_s=3.5,
        peer_restore_s=7.5,
        flush_s=50,
    )
    assert costs(memory={"storage_gb_s": 2}).flush_s == 20


def test_a_copy_that_outlasts_the_passes_stalls_training_and_widens_the_interval() -> None:
    found = automatic(memory={"device_gb_s": 0.5})
    assert (found.stall_s, found.interval_steps) == (pytest.approx(1.05), 11)


def test_the_caps_on_the_server_widen_the_automatic_interval() -> None:
    assert automatic(checkpoint={"memory_cpu_cores": 1}).interval_steps == 4
    assert automatic(checkpoint={"memory_network_share": 0.25}).interval_steps == 2
    assert costs(checkpoint={"memory_cpu_cores": 1, "memory_interval_steps": 1}).interval_steps == 1


def test_the_automatic_interval_widens_with_the_time_between_faults() -> None:
    assert [automatic(days=8, stops=stops).interval_steps for stops in (0, 8, 2000)] == [19, 9, 1]


def test_a_run_that_saves_more_often_takes_no_snapshots() -> None:
    world = after("crash", interval=60, checkpoint={"memory_interval_steps": 0}, memory={"overhead_s": 1})
    assert (world.ledger.lost_s[Loss.SNAPSHOT], world.counts.resumes) == (0, {Tier.DISK: 1})


def test_slow_replication_puts_snapshots_off_unless_their_interval_is_fixed() -> None:
    slow = {"network_gb_s": 1}
    assert (automatic(memory=slow).interval_steps, automatic(memory=slow).stall_s) == (5, pytest.approx(0.05))
    fixed = costs(memory=slow, checkpoint={"memory_interval_steps": 2})
    assert (fixed.interval_steps, fixed.stall_s) == (2, pytest.approx(23.55))


@pytest.mark.parametrize(
    "changes",
    [
        {"checkpoint": {"memory": False}},
        {"checkpoint": {"memory_limit_gb": 159.0}},
        {"memory": {"node_gb": 0}},
    ],
)
def test_without_snapshots_every_restart_loads_the_checkpoint(changes: dict) -> None:
    world = after("crash", "node", spares=1, **changes)
    lost = world.ledger.lost_s
    assert (world.counts.resumes, lost[Loss.LOAD]) == ({Tier.DISK: 2}, 200)
    assert lost[Loss.SNAPSHOT] == lost[Loss.RESTORE] == 0
    assert lost[Loss.REPEATED] > 1000


@pytest.mark.parametrize(
    ("kind", "tier", "restore_s", "steps"),
    [("crash", Tier.MEMORY, 3.5, 1.05), ("hang", Tier.MEMORY, 3.5, 1.05), ("node", Tier.PEER, 7.5, 1.65)],
)
def test_a_restart_in_place_resumes_from_a_snapshot(
    kind: str, tier: Tier, restore_s: float, steps: float
) -> None:
    world = after(kind, spares=int(kind == "node"))
    lost = world.ledger.lost_s
    assert (world.counts.resumes, lost[Loss.RESTORE], lost[Loss.LOAD]) == ({tier: 1}, restore_s, 0)
    assert 0 < lost[Loss.REPEATED] <= 10 * steps
    assert lost[Loss.RESTART] == 30, "the engine starts as slowly as before"
    assert lost[Loss.CHECKPOINT] == 23 * 5, "checkpoints go on, and the restart does not put one off"


@pytest.mark.parametrize(
    ("kind", "changes"), [("sdc", {}), ("node", {"spares": 1, "checkpoint": {"memory_replicate": False}})]
)
def test_wrong_numbers_and_a_lost_only_copy_go_back_to_the_checkpoint(kind: str, changes: dict) -> None:
    world = after(kind, **changes)
    assert (world.counts.resumes, world.ledger.lost_s[Loss.LOAD]) == ({Tier.DISK: 1}, 100)
    assert world.ledger.lost_s[Loss.REPEATED] == pytest.approx(910, abs=10)


def test_a_job_that_is_given_up_flushes_its_snapshot_for_the_next() -> None:
    world = after("node")
    lost = world.ledger.lost_s
    assert (world.counts.jobs, world.counts.flushes, world.counts.resumes) == (2, 1, {Tier.DISK: 1})
    assert (lost[Loss.FLUSH], lost[Loss.LOAD]) == (pytest.approx(52, abs=1), 100)
    assert lost[Loss.REPEATED] <= 16.5
    assert lost[Loss.ENDING] < 30, "the wait ends with the flush"
    assert world.memory is not None
    assert world.memory.rollbacks == 0


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("sdc", {"policy": {"supervisor": {"in_place_limit": 0}, "checkpoint": NO_CAPS}}),
        ("node", {"nodes": 1}),
    ],
)
def test_wrong_numbers_and_a_lost_single_node_are_not_flushed(kind: str, changes: dict) -> None:
    world = after(kind, **changes)
    assert (world.counts.jobs, world.counts.flushes) == (2, 0)
    assert world.ledger.lost_s[Loss.REPEATED] == pytest.approx(910, abs=10)


def test_a_snapshot_counts_once_it_is_copied_and_survives_its_node_once_it_is_replicated() -> None:
    replaced = ("n0", "n2", "n3", "spare")
    assert trained(20.5).resume(RING) == (Tier.MEMORY, 10)
    assert trained(20.7).resume(RING) == (Tier.MEMORY, 20)
    assert trained(26.5).resume(replaced) == (Tier.PEER, 10)
    assert trained(26.7).resume(replaced) == (Tier.PEER, 20)


@pytest.mark.parametrize(
    ("lost", "tier"), [({"n0", "n2"}, Tier.PEER), ({"n1", "n2"}, Tier.DISK), ({"n3", "n0"}, Tier.DISK)]
)
def test_neighbours_that_fail_together_take_both_copies(lost: set[str], tier: Tier) -> None:
    members = (*(node for node in RING if node not in lost), "s0", "s1")
    assert trained(100).resume(members)[0] is tier


def test_a_neighbour_that_fails_before_the_next_replication_takes_the_last_copy() -> None:
    tier, first = trained(100), ("n0", "n2", "n3", "s0")
    assert tier.resume(first) == (Tier.PEER, 90)
    tier.train(12, 90, first)
    assert tier.resume(("n0", "n3", "s0", "s1")) == (Tier.DISK, 0)


def test_the_automatic_interval_counts_only_failures_that_go_back_to_the_checkpoint() -> None:
    def interval_s(kind: str) -> float:
        values = scenario(interval="config", stops=20, kinds={kind: 1}, detect={"sdc": 10})
        return simulate(values, replicas=1, seed=1).interval_s

    assert interval_s("crash") > 900
    assert interval_s("sdc") < 400


@pytest.mark.parametrize("sdc", cases([0.0, 0.25], default=[0.25]))
def test_the_closed_form_agrees(sdc: float) -> None:
    """Every input of the closed form is worked out here, and none is taken from the simulation but the share."""
    mtbf_s, faults = 3000, 200
    values = scenario(
        memory={"overhead_s": 0.6},
        days=3650,
        interval=200,
        gaps=stratified(mtbf_s / 60, faults),
        kinds={"crash": 1 - sdc, "sdc": sdc},
        detect={"crash": 20, "sdc": 20},
        policy=PATIENT,
    )
    found = simulate(values, replicas=1, seed=3)
    share = found.replicas[0].faults.get("sdc", 0) / faults
    dead_s = 20 + 30 + share * 100 + (1 - share) * 3.5
    disk = forms.Saving(interval=200, stall=5, lag=45)
    memory = forms.Saving(interval=60, stall=0.6, lag=0.5)
    exact = forms.ettr_tiered(mtbf_s, dead_s, disk, memory, share)
    assert found.ettr == pytest.approx(exact, abs=0.002)
    assert found.expected == pytest.approx(exact, abs=0.002)
    assert exact > forms.ettr(mtbf_s, 150, 200, 5, 45) + 0.03


def test_sensitivity_covers_snapshots() -> None:
    result = simulate(scenario(stops=8), replicas=1, seed=1)
    gains = {change.what: change.gain for change in sensitivity(result)}
    assert gains["memory.overhead_s halved"] > 0 > gains["no snapshots"]
    assert gains["a snapshot every 3 steps"] > 0
