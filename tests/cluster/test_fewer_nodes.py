"""On a real Slurm: a job without spares loses a node and goes on, and the next job has all nodes again."""

from itertools import groupby

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.metrics import merged
from tests.cluster import faults
from tests.cluster.conftest import Field, bodies, job_id, members
from tests.cluster.test_training import train
from tests.end_to_end.baseline import FEWER_NODES, assert_same_training
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_job_shrinks_and_the_next_one_has_its_full_size(field: Field, corpus, warm, tmp_path) -> None:
    shape = ("job.nodes=3", "job.min_nodes=2", "job.spare_nodes=0")
    batch = ("batch.global_batch_size=9", "batch.micro_batch_size=3")
    fault = field.harness.gate(6, rank=1, generation=1)
    reduced, full = field.harness.gate(11), field.harness.gate(21)
    training = train(field, corpus, *FEWER_NODES, *shape, *batch)
    run = training.directory
    training.wait_at(fault)
    training.wait_for_snapshot(6)
    verdict, back = faults.node_lost(field, run)
    assert (back.attempt, len(members(run))) == (1, 2)
    wait_for(
        lambda: field.cluster.run("squeue", "-h", "-j", job_id(run), "-o", "%D").strip() == "2",
        60,
        "not released",
    )
    training.wait_at(reduced, ranks=2)

    faults.time_limit(field, run, reduced)
    assert len(members(run)) == 3
    assert verdict.nodes[0] not in members(run)
    full.open()
    assert field.until_end(run, 300) == "completed"
    field.until_gone(run)
    assert [item.verdict for item in bodies(run, ev.Judged) if type(item) is ev.Judged] == [
        "node-lost",
        "saved",
    ]
    assert [ranks for ranks, _ in groupby(row["ranks"] for row in merged(run).values())] == [3, 2, 3]
    assert "2 of 3 nodes" in field.explain(run)
    assert_same_training(run, warm, tmp_path)
