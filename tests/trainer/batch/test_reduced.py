"""Real ranks on fewer nodes: the same samples and updates, and nothing of that size is left for the next job."""

import pytest

from ciuic.config.job_sizes.split import MICRO_BATCH_VARIABLE
from ciuic.config.sections.batch import Batch
from ciuic.trainer.batch.control import BatchControl
from ciuic.trainer.batch.controller import State, after_oom
from ciuic.trainer.batch.measure import Gauge
from ciuic.trainer.batch.plan import Plan, divided
from ciuic.trainer.batch.reduced import Reduced
from ciuic.trainer.runtime.errors import NoMemoryError
from tests.trainer.batch.test_real import FORWARD, SHORT

JOB = {"nodes": 3, "min_nodes": 2, "ranks_per_node": 1}
BATCH = {"global_batch_size": 9, "micro_batch_size": 3}


class Sized:
    def __init__(self, size):
        self.size = size


def control(ranks, remembered, adaptive="grow"):
    reduced = Reduced(full_ranks=4, micro_batch=4) if ranks < 4 else None
    return BatchControl(Batch(adaptive=adaptive), Sized(ranks), Gauge(), remembered.append, reduced)


def test_a_grown_batch_survives_fewer_nodes_and_the_return():
    grown = Plan(samples=(8,) * 4, micro_steps=2)
    saved = control(4, []).state() | {"plan": grown.state(), "seen": ((4, 0.5),)}
    fewer = control(3, [])
    fewer.restore(saved)
    fewer.observe(worked_s=0.1, forward_s=0.1, seconds=1.0)
    assert fewer.plan == Plan(samples=(11, 11, 10), micro_steps=3)
    fewer.out_of_memory(NoMemoryError("full", (1,)))
    assert (fewer.plan.global_batch, fewer.plan.micro_batch) == (32, 2)
    full = control(4, [])
    full.restore(fewer.state())
    assert (full.plan, full.state()) == (grown, saved)


@pytest.mark.parametrize(("ranks", "expected"), [(4, [4]), (3, [])])
def test_only_the_full_size_remembers_what_did_not_fit(ranks, expected):
    remembered = []
    with pytest.raises(NoMemoryError):
        control(ranks, remembered, "fixed-global-batch").out_of_memory(NoMemoryError("full"))
    assert remembered == expected


def test_uneven_shares_that_cannot_become_smaller_are_not_tried_again():
    assert after_oom(State(plan=divided(16, 3, 1)), [0], Batch(adaptive="fixed-global-batch")) is None


@pytest.mark.train
@pytest.mark.slow
@pytest.mark.parametrize(
    "deepspeed",
    [*({"zero_stage": stage} for stage in range(4)), {"zero_stage": 2, "offload_optimizer": True}],
)
def test_three_then_two_then_three_ranks_train_like_three(bench, deepspeed):
    sections = {
        "job": JOB,
        "batch": BATCH | {"adaptive": "fixed-global-batch", "cooldown_steps": 100, "patience": 100},
        "deepspeed": deepspeed,
        "precision": {"dtype": "fp32"},
        "checkpoint": {"interval_steps": 1, "background": False},
    }
    calm, run = bench("calm", world_size=3, **sections), bench(world_size=3, **sections)
    calm.train()
    for ranks, call, micro, what in (
        (3, 3, "", "raise RuntimeError('stop')"),
        (2, 10, "2", "raise RuntimeError('stop')"),
    ):
        run.world_size = ranks
        short = SHORT.format(
            call=call, rank=1, what=FORWARD if ranks == 2 and deepspeed["zero_stage"] > 1 else what
        )
        assert 0 not in run.start(CIUIC_TEST_BEFORE=short, **{MICRO_BATCH_VARIABLE: micro}).codes()
    run.world_size = 3
    run.train()
    rows = run.merged()
    assert [(row["ranks"], row["micro_steps"]) for row in rows.values()] == [(3, 1)] * 2 + [(2, 3)] * 3 + [
        (3, 1)
    ] * 3
    for step, row in calm.merged().items():
        assert rows[step]["positions"] == row["positions"]
        for key in ("loss", "grad_norm", "val_loss"):
            assert rows[step].get(key, 0) == pytest.approx(row.get(key, 0), rel=1e-4), (step, key)
