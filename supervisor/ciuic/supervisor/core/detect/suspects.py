"""Describes the workers that a hang is blamed on, leaving out what is not known."""

from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.messages import Message
from ciuic.states import Phase
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import JudgeInput, progress, some
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.supervisor.core.model.progress_sources import knows_step

MOST_SUSPECTS = 64  # suspects at most: a verdict must fit the journal
PROCESS_STATES = {
    "T": "detect.process_stopped",
    "t": "detect.process_traced",
    "D": "detect.process_blocked",
    "Z": "detect.process_zombie",
}

Placed = tuple[NodeSeen, WorkerHeartbeat]


def rank_numbers(suspects: list[Placed]) -> tuple[int, ...]:
    return tuple(worker.rank for _, worker in suspects if not worker.stand_in)


def phase_and_step(worker: WorkerHeartbeat) -> list[str]:
    """Phase and step, as far as they are known."""
    phase = Message("signals.in_phase", phase=label("phase", worker.phase.word))
    return [
        phase if worker.phase is not Phase.UNKNOWN else "",
        progress(worker.step) if knows_step(worker) else "",
    ]


def position_facts(inputs: JudgeInput, worker: WorkerHeartbeat) -> dict[str, object]:
    if can(inputs.observation, inputs.config, Capability.FULL_PROGRESS):
        return {"phase": worker.phase.word}
    return {
        "phase": "" if worker.phase is Phase.UNKNOWN else worker.phase.word,
        "step_known": inputs.step_known,
    }


def describe(suspects: list[Placed], *, everywhere: bool, live: int) -> str:
    if everywhere:
        return Message("detect.all_ranks", count=live)
    ranks = some(tuple(map(str, rank_numbers(suspects))), 8)
    nodes = some(tuple(dict.fromkeys(seen.node for seen, _ in suspects)))
    if not ranks:
        return Message("signals.command_on", nodes=nodes)
    return Message("detect.ranks_on", ranks=ranks, nodes=nodes, count=len(suspects))
