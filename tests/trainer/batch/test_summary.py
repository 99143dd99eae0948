"""Ranks that exchange only a summary decide as the controller does from the figures of all."""

import random
from functools import partial

import pytest

from ciuic.config.sections.batch import Batch
from ciuic.trainer.batch.controller import Figures, State, most_samples
from ciuic.trainer.batch.plan import Plan, configured
from tests.trainer.batch.deciding import after_step
from tests.trainer.runtime import programs

RANKS = 5
BATCH = {"global_batch_size": 40, "micro_batch_size": 2, "cooldown_steps": 0, "patience": 2}
EVEN = [[0.3, 0.2, 1 + rank / 64] for rank in range(RANKS)]
SLOW = [*EVEN[:4], [0.3, 0.2, 2.0]]
FULL = [*EVEN[:2], [None, 0.95, 1.0], EVEN[3], [0.3, 0.99, 1.0]]


@pytest.mark.train
@pytest.mark.parametrize(
    "adaptive",
    ["balance", *(pytest.param(its, marks=pytest.mark.slow) for its in ("grow", "fixed-global-batch"))],
)
def test_real_ranks_decide_alike_and_gather_only_to_rebalance(bench, adaptive):
    batch, steps = {**BATCH, "adaptive": adaptive}, [EVEN] * 4 + [SLOW] * 8 + [FULL]
    wanted = Batch(**batch)
    state, expected, gathers = State(plan=configured(wanted, RANKS)), [], 0
    for step in steps:
        figures = [Figures(busy=busy, memory=memory, sample_s=seconds) for busy, memory, seconds in step]
        decision = after_step(state, figures, wanted)
        state = decision.state
        gathers += adaptive == "balance" and step is SLOW and bool(decision.reason)
        expected.append([state.plan.state(), decision.reason, gathers])
    assert sum(bool(reason) for _, reason, _ in expected) >= 2
    run = programs.ranks_of(bench, RANKS)
    found = programs.results(run, "tests.trainer.runtime.programs:control_batches", batch=batch, steps=steps)
    assert found == [expected] * RANKS


def test_the_test_for_a_better_plan_hides_none():
    chance, wanted, changes = random.Random(1), Batch(adaptive="balance", patience=1), 0
    for _ in range(2000):
        samples = tuple(chance.randint(2, 12) for _ in range(chance.randint(2, 9)))
        state = State(plan=Plan(samples=samples, micro_steps=2))
        seconds = [chance.choice([1.0, 1.1, chance.uniform(1, 3)]) for _ in samples]
        if after_step(state, [Figures(sample_s=its) for its in seconds], wanted).reason:
            changes += 1
            slowest_s = max(count * its for count, its in zip(samples, seconds, strict=True))
            most = partial(most_samples, state, slowest_s=slowest_s, wanted=wanted)
            assert sum(most(rank, seconds=its) for rank, its in enumerate(seconds)) >= sum(samples)
    assert changes > 500
