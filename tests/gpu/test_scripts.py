"""Scripts with two ranks on NCCL end as they do without ciuic. `make test-gpu` runs this on the real device."""

import json
import sys

import pytest

from ciuic.formats.journal.events import GenerationResumed
from ciuic.formats.snapshots.report import snapshot_report
from ciuic.messages import code_of
from tests.ciuic_hook.resume.test_sharded import findings
from tests.gpu.device import DEVICE, TRACE, Trace
from tests.harness.harness import TORCHRUN

pytestmark = [
    pytest.mark.train,
    pytest.mark.timeout(900),
    pytest.mark.skipif(DEVICE.count < 2, reason="needs two GPUs"),
]
slow = pytest.mark.slow
# NCCL connects each pair of ranks for these, with buffers on the GPU that it never frees.
PAIRWISE = {"gather", "scatter", "send", "recv", "recv_any_source", "alltoall", "alltoall_base"}


def start(harness, words):
    """The run and its command. Only the run is traced."""
    harness.add("gpu_ranks.py")
    harness.variables |= DEVICE.environment
    command = (sys.executable, *TORCHRUN, "train.py", *words.split())
    settings = [
        "checkpoint.memory_interval_steps=1",
        "job.gpus_per_node=2",
        f"node.preflight={json.dumps(not DEVICE.simulated)}",
        f"job.environment.{TRACE}={json.dumps(str(harness.folder))}",
    ]
    run = harness.run(*command, settings=settings)
    harness.supervise()
    return run, command


def final_states(folder):
    states = [json.loads((folder / f"final-{rank}.json").read_text()) for rank in range(2)]
    return states if DEVICE.simulated else [state | {"ports": None} for state in states]  # NCCL has its own


def assert_ends_as_without_ciuic(harness, run, command):
    run.wait_for_end()
    assert final_states(harness.project) == final_states(harness.control(*command))
    if DEVICE.simulated:
        trace = Trace(harness.folder)
        assert trace.select("nccl", rank=0)
        assert not [(name, site) for name, site in trace.count("nccl") if name in PAIRWISE]
        assert not trace.count("hazard")


def kill_and_compare(harness, words, step):
    """The copy of a snapshot may last until the next update, so the ranks are held after that."""
    gate = harness.gate(step, "updated")
    run, command = start(harness, words)
    run.wait_at(gate, 2)
    run.wait_for_snapshot(step)
    gate.kill(rank=1)
    assert_ends_as_without_ciuic(harness, run, command)
    assert [(it.step, it.tier) for it in run.events(GenerationResumed) if it.step] == [(step, "memory")]
    assert findings(run) == ({step}, set())


@pytest.mark.parametrize(
    "words",
    [
        "trainer fsdp",
        *(
            pytest.param(words, marks=slow)
            for words in (
                "keep ddp",
                "keep ddp large",
                "keep fsdp",
                "keep fsdp offload",
                "keep ddp pinned",
                "trainer fsdp pinned",
            )
        ),
    ],
)
def test_two_ranks_resume_from_a_snapshot(harness, words):
    kill_and_compare(harness, words, 5)


@slow
@pytest.mark.parametrize("step", [2, 6], ids=["before the first update", "after it"])
def test_a_snapshot_adds_no_update_to_those_that_fp16_has_skipped(harness, step):
    kill_and_compare(harness, "trainer fsdp overflow", step)
    assert [state["counts"] for state in final_states(harness.project)] == [[4], [4]]


@slow
@pytest.mark.parametrize("words", ["no-gloo-0 no-gloo-1", "no-gloo-1"], ids=["all ranks", "one rank"])
def test_without_gloo_the_snapshots_end_and_the_training_goes_on(harness, words):
    gate = harness.gate(7)
    run, command = start(harness, f"trainer fsdp {words}")
    run.wait_at(gate, 2)
    reason = run.wait(lambda: (it := snapshot_report(run.heartbeats()[0])) and it.reason, "a reason")
    assert "GLOO_SOCKET_IFNAME" in reason
    gate.open()
    assert_ends_as_without_ciuic(harness, run, command)
    assert not run.verdicts()[:-1]
    assert run.log().count("snapshots end: RuntimeError: Gloo cannot connect") == 2


@slow
def test_a_loop_needs_no_gloo(harness):
    kill_and_compare(harness, "keep fsdp no-gloo-0 no-gloo-1", 5)


@slow
def test_after_a_lack_of_gpu_memory_the_next_start_takes_no_snapshots(harness):
    before, later = harness.gate(5, "updated", generation=1), harness.gate(7)
    run, command = start(harness, "keep ddp oom")
    run.wait_at(before, 2)
    run.wait_for_snapshot(5)
    before.open()
    run.wait_at(later, 2)
    reason = run.wait(lambda: (it := snapshot_report(run.heartbeats()[0])) and it.reason, "a reason")
    assert code_of(reason) == "snapshot_server.after_oom"
    later.open()
    assert_ends_as_without_ciuic(harness, run, command)
    assert [(it.step, it.tier) for it in run.events(GenerationResumed) if it.step] == [(5, "memory")]
