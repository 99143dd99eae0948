"""`round_robin_gradients`, which many public ZeRO-2 files set, reorders the optimizer's state."""

import pytest

from ciuic.config import dump, read_resolved
from ciuic.config.amend import amended

pytestmark = pytest.mark.train
SWITCH = "deepspeed.inline.zero_optimization.round_robin_gradients"
GUARDS = {"zero_allow_untested_optimizer": False, "zero_force_ds_cpu_optimizer": True}


@pytest.mark.parametrize(
    ("optimizer", "deepspeed"),
    [
        ("adamw", {"offload_optimizer": True}),
        pytest.param("muon", {"zero_stage": 1}, marks=pytest.mark.slow),
        pytest.param("adamw", {"expert_parallel": 2}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_checkpoint_moves_into_and_out_of_the_order(bench, optimizer, deepspeed):
    run = bench(
        run={"steps": 6},
        data={"evaluate_interval_steps": 0},
        optimizer={"name": optimizer},
        precision={"dtype": "fp32"},
        deepspeed=deepspeed | {"inline": GUARDS},
        checkpoint={"interval_steps": 2},
    )
    run.train()
    expected = run.losses()
    for value, step in (("true", 2), ("false", 4)):
        config, _ = amended(read_resolved(run.run.config), [f"{SWITCH}={value}"], source="run", saved=step)
        run.run.config.write_text(dump(config))
        assert "resharded" in run.train(CIUIC_MAX_STEP=str(step)).text()
        losses = [line["loss"] for line in run.steps(run.generations)]
        assert losses == pytest.approx(expected[step:], rel=1e-4)
