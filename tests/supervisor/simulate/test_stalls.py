"""Healthy stalls in the simulation: the real judge decides which are false kills."""

import pytest

from ciuic.supervisor.simulate.ledger import Loss
from ciuic.supervisor.simulate.render import lines
from ciuic.supervisor.simulate.results import facts, simulate
from ciuic.supervisor.simulate.scenario import DAY_S, Scenario


def summary(**changes) -> dict:
    scenario = {"nodes": 4, "rate": 0, "days": 5, "step_s": 1, "stalls": 300, "stall": "uniform:10,120"}
    return dict(facts(simulate(Scenario.model_validate(scenario | changes), replicas=2, seed=1)))


def test_stalls_within_the_grace_period_cost_only_their_own_time() -> None:
    found = summary()
    assert found["counts"]["stalls"] > 20
    assert (found["false_kills_per_1000_h"], found["counts"]["restarts_in_place"]) == (0, 0)
    assert found["losses"][Loss.STALL] == pytest.approx(65 * found["counts"]["stalls"], rel=0.2)
    assert found["elapsed_s"] == pytest.approx(5 * DAY_S)
    assert any("0.00 false kills per 1,000 hours" in line for line in lines(found, (), "", "en"))


def test_without_a_grace_period_the_same_stalls_are_killed() -> None:
    found = summary(policy={"monitor": {"hang_floor_s": 8.0}})
    assert found["counts"]["false_kills"] > 0
    assert found["false_kills_per_1000_h"] == pytest.approx(found["counts"]["false_kills"] / 0.12, abs=1e-3)
    assert found["losses"][Loss.REPEATED] > 0
    assert found["elapsed_s"] == pytest.approx(5 * DAY_S)


def test_beyond_a_grace_period_that_is_set_only_visible_work_is_waited_for() -> None:
    policy = {"monitor": {"hang_grace_s": 120.0}}
    assert summary(stall=200)["false_kills_per_1000_h"] == 0
    assert summary(stall=200, policy=policy)["false_kills_per_1000_h"] > 0
    assert summary(stall=200, policy=policy, stall_working=1)["false_kills_per_1000_h"] == 0
