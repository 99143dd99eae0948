"""A node of a real Slurm whose GPU is broken: seen through NVML before training starts, named, done without."""

import pytest

from ciuic.formats.journal import events as ev
from tests.cluster.conftest import Field, bodies, losses, members
from tests.nvml import Gpus
from tests.standin import expected_losses

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

STEPS = 20


def test_a_node_with_a_lost_gpu_never_trains(field: Field, gpus: Gpus) -> None:
    bad = field.cluster.nodes[0]
    gpus.say({"busy": 0})
    gpus.say({"handle": -15}, node=bad)
    job = {"gpus_per_node": 1, "sbatch": {}, "spare_nodes": 1, "export": ["SCRIPTED_GPU"]}
    run = field.submit(field.config(run={"steps": STEPS}, job=job))
    field.supervise()
    left = field.until_event(run, ev.NodeLeftOut, 60).body
    assert (left.node, left.reason) == (bad, "GPU 0: GPU is lost")
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(STEPS)
    assert bad not in members(run)
    assert not bodies(run, ev.Judged), "the spare stood ready"
    assert f"{bad} was excluded before training" in field.explain(run)
