"""The harness of fault tests also drives a job on Slurm."""

import pytest

from ciuic.formats.journal import events as ev
from tests.harness.test_harness import standin
from tests.standin import expected_losses


@pytest.mark.slow
def test_a_rank_on_another_node_is_killed_at_a_gate(cluster, harness):
    gate = harness.gate(7)
    run = standin(harness, "job.executor=slurm", nodes=2)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    assert run.history().saved_step == 5
    assert {beat.node for beat in run.heartbeats()} <= set(cluster.nodes)
    gate.kill(rank=1)
    run.wait_for_end()
    assert [item.step for item in run.events(ev.GenerationResumed)] == [0, 5]
    assert run.losses() == expected_losses(20)
