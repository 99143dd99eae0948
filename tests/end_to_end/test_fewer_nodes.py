"""The built-in trainer loses a node, has no spare, and trains on as if nothing had happened."""

import os
import signal

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.metrics import merged
from tests.end_to_end.baseline import FEWER_NODES, assert_same_training
from tests.supervisor.schemas import check
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]


def test_a_run_continues_on_two_of_three_nodes(harness, train, warm, tmp_path) -> None:
    harness.supervise()
    shape = ("job.nodes=3", "job.min_nodes=2", "job.ranks_per_node=1", "job.spare_nodes=0")
    batch = ("batch.global_batch_size=9", "batch.micro_batch_size=3")  # two ranks get 5 and 4 samples
    fault, reduced = harness.gate(6, generation=1), harness.gate(12)
    run = train(*FEWER_NODES, *shape, *batch, "run.steps=30")
    run.wait_at(fault, ranks=3)
    run.wait_for_snapshot(6)
    (agent,) = (beat for beat in run.heartbeats() if any(item.pid == fault.pid(1) for item in beat.workers))
    os.kill(agent.pid, signal.SIGKILL)

    run.wait_at(reduced, ranks=2)
    status = run.status()
    check("status", status)
    assert (status["reduced"]["nodes"], status["reduced"]["full_nodes"]) == (2, 3)
    assert "Size: training on 2 of 3 nodes" in harness.ciuic("status", run.id).stdout

    reduced.open()
    run.wait_for_end("completed", 240)
    events = run.events()
    (failure,) = (body for body in events if type(body) is ev.Judged)
    assert (failure.verdict, failure.nodes) == ("node-lost", (agent.node,))
    resumed = [body for body in events if isinstance(body, ev.GenerationResumed)][-1]
    assert (resumed.attempt, resumed.generation, resumed.tier) == (1, 2, "peer")
    assert [row["ranks"] for row in merged(run.directory).values()] == [3] * resumed.step + [2] * (
        30 - resumed.step
    )
    assert_same_training(run.directory, warm, tmp_path)
    alerts = [body for body in events if isinstance(body, ev.AlertQueued)]
    told = [body.key for body in alerts if "2 of 3 nodes" in body.text["en"]]
    assert told == ["failure:node-failure", "recovered:1.2"]
    assert "2 of 3 nodes" in harness.ciuic("explain", run.id).stdout
    assert "3 个节点中的 2 个" in harness.ciuic("explain", run.id, "--lang", "zh").stdout
    wait_for(lambda: run.events(ev.AttemptEnded), 90, "the job stays")
