"""The verdict on GPU hardware faults that agents report in their heartbeats."""

from collections.abc import Iterator, Sequence

from ciuic.config.executors import executor_of
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.gpu_recovery import GPUS, RECOVER_IMEX
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.messages import Message, join
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.exits import WELL
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.diagnose.live import diagnose_lines

_NAMED = 3  # nodes in a sentence
# The failure catalogue's entry, which has the advice. An Xid is looked up by its number.
_ENTRIES = {
    FaultKind.LOST: "xid-off-the-bus",
    FaultKind.ECC: "cuda-ecc",
    FaultKind.NVLINK_DOWN: "cuda-nvlink-hardware",
    FaultKind.NVLINK_RECOVERY: "cuda-nvlink-hardware",
    FaultKind.RECOVERY_ACTION: "xid-recovery-action",
    FaultKind.REMAP_FAILED: "xid-memory",
    FaultKind.REMAP_PENDING: "xid-memory",
    FaultKind.UNUSABLE: "gpu-not-usable",
}


def judge_gpus(inputs: JudgeInput) -> Verdict | None:
    """NODE_LOST: a node that this generation needs has a faulty GPU, whether or not its workers have noticed."""
    job = inputs.config.job
    faulty = [
        (seen, beat)
        for seen, beat in inputs.observation.agents
        if beat.gpu_faults and beat.done_code not in WELL
    ]
    if inputs.members:
        faulty = [(seen, beat) for seen, beat in faulty if seen.node in inputs.member_set]
    elif executor_of(job).chooses_nodes or len(faulty) <= job.spare_nodes:
        return None  # before the first start such a node leaves, as after a failed preflight check
    if not faulty or inputs.ending:
        return None
    faulty.sort(key=lambda pair: -(pair[1].gpu_faults[0].age_s + pair[0].silent_s))
    seen, beat = faulty[0]
    first, faults = beat.gpu_faults[0], describe([beat for _, beat in faulty])
    if inputs.observation.workers:
        reason = Message("gpu_health.verdict", faults=faults, progress=inputs.reached)
    else:
        reason = Message("gpu_health.verdict_before_start", faults=faults)
    nodes = tuple(seen.node for seen, _ in faulty)
    return Verdict(
        kind=VerdictKind.NODE_LOST,
        reason=reason,
        cause=Cause.GPU_HARDWARE,
        suspects=tuple(
            worker.rank
            for seen, worker in inputs.observation.workers
            if seen.node in nodes and not worker.stand_in
        ),
        nodes=nodes,
        step=inputs.observation.step,
        entry=_entry(first),
        detected_s=first.age_s + seen.silent_s,
        limits={"gpu": first.gpu, "fault": first.kind, "detail": first.detail},
    )


def judge_drain(inputs: JudgeInput) -> Verdict | None:
    """A restart that blames no node. A program that cannot resume is left running."""
    if inputs.ending or inputs.history.resume_method == "none" or inputs.history.newest_checkpoint is None:
        return None
    for seen, beat in inputs.observation.agents:
        gpus = beat.health.get(GPUS, {}).get("drain")
        current = gpus and beat.generation == inputs.observation.generation
        if current and (ranks := [one.rank for one in beat.workers if one.exit_code is None]):
            return Verdict(
                kind=VerdictKind.CRASHED,
                reason=Message("gpu_health.drain", node=seen.node, gpu=gpus[0]),
                cause=Cause.GPU_ERROR,
                suspects=tuple(ranks),
                step=inputs.observation.step,
                entry="xid-drain",
            )
    return None


def contained_errors(inputs: JudgeInput) -> Iterator[Warned]:
    for seen, beat in inputs.observation.agents:
        for gpu in beat.health.get(GPUS, {}).get("contained", ()):
            reason = Message(
                "gpu_health.on_node", node=seen.node, faults=Message("gpu_health.contained", gpu=gpu)
            )
            yield Warned(
                topic=f"gpu:{seen.node}:{gpu}", reason=reason, advice=Message("gpu_health.fix_contained")
            )


def describe(beats: Sequence[Heartbeat]) -> str:
    """Node, GPU and cause of the faults in these heartbeats."""
    parts = [Message("gpu_health.on_node", node=beat.node, faults=faults_of(beat)) for beat in beats[:_NAMED]]
    if len(beats) > _NAMED:
        parts.append(Message("phrase.more", count=len(beats) - _NAMED))
    return join(parts)


def faults_of(beat: Heartbeat) -> str:
    """GPU and cause of the faults of one node."""
    return join([fault.message for fault in beat.gpu_faults], "comma")


def _entry(fault: GpuFault) -> str:
    if fault.kind is FaultKind.XID:
        return diagnose_lines((f"Xid {fault.detail}",)).entry.name
    return "gpu-imex" if fault.detail == RECOVER_IMEX else _ENTRIES[fault.kind]
