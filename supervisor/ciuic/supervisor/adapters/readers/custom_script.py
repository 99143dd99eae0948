"""Finds the resume step of a custom training script."""

from collections.abc import Sequence

from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.times import TIMES
from ciuic.states import Phase, Source
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.supervisor.core.model.progress_sources import knows_step, witnesses

_At = tuple[int, int]  # attempt and generation
_BEFORE = frozenset({Phase.UNKNOWN, Phase.START, Phase.COMPILE, Phase.LOAD})


class ForeignProgram:
    """Infers a custom script's resume steps from polls. A resume step, once found, is fixed."""

    def __init__(self) -> None:
        self._begun: dict[_At, int] = {}
        self.reported: set[_At] = set()  # generations whose first step the program itself has reported
        self._awaited: set[_At] = set()  # generations that were seen before their first marks

    def resumed(self, at: _At, members: Sequence[str], nodes: Sequence[NodeSeen]) -> int | None:
        """The step of the generation's first marks, once every worker has marked one; None before."""
        if at not in self._begun:
            beats = [seen.beat for seen in nodes if seen.beat is not None and seen.beat.generation == at[1]]
            watched = witnesses(worker for beat in beats for worker in beat.workers)
            workers = [item for item in watched if knows_step(item) or item.source is Source.PROGRAM]
            there = {beat.node for beat in beats if beat.workers or beat.launched}
            if not members or not set(members) <= there or not workers or not all(map(_has_begun, workers)):
                self._awaited.add(at)
                return None
            times = [] if at in self._awaited else [beat.health.get(TIMES, {}) for beat in beats]
            missed = [item["first_step"] for item in times if "begun" in item]
            self._begun[at] = min(missed or (worker.step for worker in workers))
            if all(worker.source is Source.PROGRAM for worker in workers):
                self.reported.add(at)
        return self._begun[at]


def _has_begun(worker: WorkerHeartbeat) -> bool:
    """Logs and DeepSpeed's engine give a step without a phase."""
    without_phase = worker.phase is Phase.UNKNOWN and worker.source is not Source.PROGRAM
    return without_phase or worker.phase not in _BEFORE
