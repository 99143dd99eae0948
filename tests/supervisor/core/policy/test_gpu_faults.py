"""From a GPU fault in a heartbeat to the verdict and the answer."""

from dataclasses import replace

import pytest

from ciuic.formats.decoding import from_json
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.gpu_health import LOST, FaultKind, GpuFault
from ciuic.formats.protocol.heartbeat import decode, encode
from ciuic.messages import Message, localize
from ciuic.node.gpu_health import HARDWARE_XIDS
from ciuic.states import AgentPhase, Cause, ExitCode, JobState, RunState, VerdictKind
from ciuic.supervisor.core.detect.evidence import device_troubles
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import Observation, QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy.commands.sigterm import lost_allocation
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.observed_events import new_events
from ciuic.supervisor.diagnose.live import diagnose_lines, known_entry
from tests.supervisor.core.make import (
    BEGUN,
    NOW,
    bare,
    control,
    events,
    exit_of,
    failure,
    history,
    node,
    seen,
    worker,
)
from tests.supervisor.runs import config_of

XID = (GpuFault(gpu=3, kind=FaultKind.XID, detail="79", age_s=0.5),)
SPARE = bare(2, phase=AgentPhase.READY)


def config(executor="slurm", spares=0, **sections):
    return config_of(job={"executor": executor, "nodes": 2, "spare_nodes": spares}, **sections)


def answer(observation, settings, *before):
    """The actions of a tick, by their type."""
    before += new_events(history(*before), observation)
    verdict = judge(observation, history(*before), settings, NOW)
    if verdict.failed and not any(isinstance(body, ev.Judged) for body in before):
        before += (judgement(observation, verdict),)
    return {type(action): action for action in decide(history(*before), observation, verdict, settings, NOW)}


def test_the_xids_that_blame_a_node_are_those_of_the_failure_catalogue():
    blaming = {xid for xid in range(1000) if diagnose_lines((f"Xid {xid}",)).entry.blame}
    assert blaming - set(range(144, 151)) == HARDWARE_XIDS
    assert {167, 169, 173, 175} <= HARDWARE_XIDS
    assert not HARDWARE_XIDS & {8, 13, 31, 43, 45, 63, 68, 92, 94}
    for xid in blaming - HARDWARE_XIDS:
        assert not diagnose_lines((Message("gpu_health.xid_ignored", gpu=0, xid=xid),)).entry.blame


@pytest.mark.parametrize("kind", FaultKind)
def test_a_fault_outranks_the_crash_that_it_caused(kind):
    faulty = node(1, gpu_faults=(replace(XID[0], kind=kind),))
    assert decode(encode(faulty.beat)).gpu_faults == faulty.beat.gpu_faults
    observation = seen(node(0), faulty, exits=(exit_of(0, 1, exception_type="RuntimeError"),))
    verdict = judge(observation, history(), config(), NOW)
    assert (verdict.kind, verdict.cause, verdict.nodes) == (
        VerdictKind.NODE_LOST,
        Cause.GPU_HARDWARE,
        ("n1",),
    )
    assert verdict.detected_s == pytest.approx(0.9)
    assert known_entry(verdict.entry).cause is Cause.GPU_HARDWARE
    assert "on node n1, GPU 3 " in verdict.reason
    assert "节点 n1 的 GPU 3 " in localize(verdict.reason, "zh")
    recorded = from_json(Observation, judgement(observation, verdict).observation)
    assert judge(recorded, history(), config(), NOW) == verdict


def test_faults_fit_the_heartbeat_of_a_full_node():
    large = {
        "step": 10**7,
        "tokens": 10**13,
        "loss": 1 / 3,
        "idle_s": 123.456,
        "busy": 0.99,
        "quiet_s": 123.456,
    }
    workers = [worker(16_000 + rank, pid=4_000_000, local_rank=rank, **large) for rank in range(32)]
    faults = (GpuFault(gpu=31, kind=FaultKind.UNUSABLE, detail="x" * 40, age_s=12345.67),) * 4
    found = decode(encode(node(1, *workers, gpu_faults=faults).beat))
    assert (len(found.workers), found.gpu_faults) == (32, faults)


def test_the_spare_comes_in_at_the_first_fault():
    done = answer(seen(node(0), node(1, gpu_faults=XID), SPARE), config(spares=1))
    assert done[do.Prepare].members == ("n0", "n2")
    assert "on node n1, GPU 3 reported Xid 79" in done[do.Tell].alert.text["en"]
    assert "节点 n1 的 GPU 3 报告 Xid 79" in done[do.Tell].alert.text["zh"]


@pytest.mark.parametrize(
    "earlier", [(), (failure(nodes=("n0",), suspects=(0,)),)], ids=["first", "after-a-crash"]
)
def test_without_a_spare_a_new_job_does_without_the_node(earlier):
    observation = seen(node(0), node(1, gpu_faults=XID))
    assert "GPU 3 reported Xid 79" in answer(observation, config(), *earlier)[do.Cancel].reason
    ended = replace(observation, job=QueueReading(state=JobState.ENDED_FAILED, job_id="77"))
    assert answer(ended, config(), *earlier)[do.Submit].exclude == ("n1",)


def test_a_faulty_spare_is_reported_and_never_chosen():
    spare = bare(2, phase=AgentPhase.READY, gpu_faults=XID)
    observation = seen(node(0), node(1), spare)
    assert judge(observation, history(), config(spares=1), NOW).kind is VerdictKind.HEALTHY
    (left,) = new_events(history(), observation)
    assert left == ev.NodeLeftOut(attempt=1, node="n2", reason="GPU 3 reported Xid 79")
    assert new_events(history(left), observation) == ()
    done = answer(seen(node(0), node(1, gpu_faults=XID), spare), config(spares=1), left)
    assert do.Cancel in done
    assert do.Prepare not in done


def test_a_replaced_node_is_not_reported_again():
    observation = seen(node(0), node(1, gpu_faults=XID), SPARE)
    judged = judgement(observation, judge(observation, history(), config(spares=1), NOW))
    went = ev.GenerationWent(attempt=1, generation=2, members=("n0", "n2"), master="n0", port=4000)
    later = replace(
        observation, generation=2, members=went.members, control=control(generation=2), resume_step=None
    )
    assert new_events(history(judged, went), later) == ()
    assert not judge(later, history(judged, went), config(spares=1), NOW).failed


def test_nodes_of_a_platform_exit_so_that_their_next_start_continues():
    done = answer(seen(node(0), node(1, gpu_faults=XID)), config("platform"))
    assert "GPU 3 reported Xid 79" in done[do.Tell].alert.text["en"]
    end = ev.StateChanged(state=done[do.SetState].state, reason=done[do.SetState].reason)
    assert lost_allocation(history(end), {})


@pytest.mark.parametrize("earlier", [(), (failure(),)], ids=["first", "after-a-crash"])
def test_a_local_run_stops(earlier):
    observation = seen(node(0), node(1, gpu_faults=XID))
    done = answer(observation, config("local"), *earlier)
    assert set(done) == {do.Tell, do.SetState}
    assert done[do.SetState].state is RunState.FAILED
    assert done[do.Tell].alert.severity == "critical"
    assert "no spare GPU (on node n1, GPU 3 reported Xid 79)" in done[do.Tell].alert.text["en"]
    assert "没有备用 GPU" in done[do.Tell].alert.text["zh"]
    insisting = config("local", supervisor={"rules": {"gpu-hardware": {"retry": "always"}}})
    assert do.Cancel in answer(observation, insisting, *earlier)


def test_a_run_that_finished_is_not_failed_by_a_late_fault():
    nodes = node(0, done_code=0), node(1, done_code=0, gpu_faults=XID)
    observation = seen(*nodes, exits=(exit_of(0, 0), exit_of(1, 0)))
    assert judge(observation, history(), config(), NOW).kind is VerdictKind.COMPLETED


def test_a_driver_too_old_for_torch_stops_only_a_run_that_never_trained():
    def cause(attempt, *bodies):
        left = bare(0, attempt=attempt, done_code=ExitCode.CONFIG)
        observation = seen(left, attempt=attempt, members=(), control=control(attempt=attempt))
        return judge(observation, fold(events(*bodies)), config(), NOW).cause

    assert cause(1, *BEGUN[:3]) is Cause.CONFIG
    second = ev.AttemptIntended(attempt=2, tag="t", reason=""), ev.AttemptSubmitted(attempt=2, job_id="77")
    assert cause(2, *BEGUN, *second) is Cause.LAUNCH


def test_the_evidence_of_a_hang_names_a_lost_gpu():
    assert device_troubles({"index": 0, "handle_problem": LOST}) == ("lost",)


@pytest.mark.parametrize("executor", ["slurm", "local"])
def test_drain_p2p_restarts_on_the_same_nodes_unless_the_run_cannot_resume(executor):
    observation, settings = seen(node(0), node(1, health={"gpus": {"drain": [3]}})), config(executor)
    assert not judge(observation, history(), settings, NOW).failed
    saved = ev.CheckpointSeen(step=8, attempt=1, generation=1)
    assert answer(observation, settings, saved)[do.Prepare].members == ("n0", "n1")
    verdict = judge(observation, history(saved), settings, NOW)
    assert not verdict.nodes
    recorded = from_json(Observation, judgement(observation, verdict).observation)
    assert judge(recorded, history(saved), settings, NOW) == verdict
    assert not judge(
        observation, history(saved, ev.ResumeMethodFound(method="none", reason="")), settings, NOW
    ).failed


def test_the_advice_for_an_imex_domain_names_the_daemon():
    fault = GpuFault(gpu=0, kind=FaultKind.RECOVERY_ACTION, detail="recover imex domain")
    text = answer(seen(node(0), node(1, gpu_faults=(fault,))), config("local"))[do.Tell].alert.text["en"]
    assert "nvidia-imex" in text
    assert "reset or replace" not in text
