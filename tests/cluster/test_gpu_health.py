"""A GPU fails during training on a real Slurm."""

import pytest

from ciuic.formats.journal import events as ev
from tests.cluster.conftest import Field, bodies, losses, members
from tests.nvml import Gpus
from tests.standin import expected_losses
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(180)


@pytest.mark.parametrize("spares", [1, pytest.param(0, marks=pytest.mark.slow)])
def test_the_node_is_replaced_at_the_first_xid(field: Field, gpus: Gpus, spares: int) -> None:
    job = {"gpus_per_node": 1, "sbatch": {}, "spare_nodes": spares, "export": ["SCRIPTED_GPU"]}
    patient = {"node_silent_s": 30.0}
    field.hold(2)
    run = field.submit(field.config(job=job, monitor=patient))
    field.supervise()
    field.until_step(run, 2)
    field.until_agents(run, 2 + spares)
    bad = members(run)[0]
    gpus.xid(0, 79, node=bad)
    verdict, back = field.recovered(run, 0, 90)
    assert (verdict.verdict, verdict.cause, verdict.nodes) == ("node-lost", "gpu-hardware", (bad,))
    assert (back.attempt, back.generation) == ((1, 2) if spares else (2, 1))
    assert bad not in members(run)
    field.release()
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(60)
    assert (bodies(run, ev.Judged), bodies(run, ev.NodeLeftOut)) == ([verdict], [])
    assert f"on node {bad}, GPU 0 reported Xid 79" in " ".join(field.explain(run).split())
    wait_for(lambda: any(f"节点 {bad} 的 GPU 0 报告 Xid 79" in text for text in field.robot.texts()))
