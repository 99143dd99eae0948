"""Finds the resume step and the checkpoints of a custom training script."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.config.sections.checkpoint import Checkpoint as Settings
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic.formats.protocol.exits import WorkerExit
from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.formats.protocol.times import TIMES
from ciuic.states import Phase, Source
from ciuic.supervisor.adapters.readers.checkpoints import _stamp
from ciuic.supervisor.core.model.observation import CheckpointReading, NodeSeen
from ciuic.supervisor.core.model.progress_sources import knows_step, witnesses
from ciuic_hook.shared.saves.ledger import PATTERN

_At = tuple[int, int]  # attempt and generation
_BEFORE = frozenset({Phase.UNKNOWN, Phase.START, Phase.COMPILE, Phase.LOAD})
_OLDER = 4


class ForeignProgram:
    """Infers a custom script's resume steps and checkpoints from polls. A resume step, once found, is fixed."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._begun: dict[_At, int] = {}
        self.reported: set[_At] = set()  # generations whose first step the program itself has reported
        self._awaited: set[_At] = set()  # generations that were seen before their first marks
        self._first = True
        self._stamps: dict[Path, tuple[int, int] | None] = {}
        self._written_in: dict[Path, _At] = {}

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

    def checkpoint(
        self, settings: Settings, at: _At, *, written: bool, workdir: str = ""
    ) -> CheckpointReading | None:
        """Among those that did not change between two polls, the one with the highest step, or else the newest.

        The first poll takes all, and so does one after which nobody writes any more (`written`): what a program saved
        in its last moment counts when its end does.
        """
        first, self._first = self._first or written, False
        base = Path(workdir or self._run)
        found: list[tuple[int, CheckpointReading]] = []
        for match in CheckpointPattern(
            settings.foreign_glob, settings.foreign_step, base, self._run
        ).matches():
            stamp = _stamp(match.path)
            before = self._stamps.get(match.path)
            self._stamps[match.path] = stamp
            if before != stamp:
                self._written_in[match.path] = at
            if stamp is None or (before != stamp and not first):
                continue
            attempt, generation = self._written_in[match.path]
            look = CheckpointReading(
                step=match.step or 0,
                step_known=match.step is not None,
                attempt=attempt,
                generation=generation,
                path=str(match.path),
                training=PATTERN,
                stamp=str(stamp[0]),
            )
            found.append((stamp[0], look))
        found.sort(key=lambda item: (item[1].step_known, item[1].step, item[0]), reverse=True)
        older = tuple(look.step for _, look in found[1 : 1 + _OLDER] if look.step_known)
        return replace(found[0][1], older=older) if found else None


def written(at: _At, nodes: Sequence[NodeSeen], exits: Sequence[WorkerExit]) -> bool:
    """Whether every worker of the generation that a beat tells of has ended."""
    gone = {(item.rank, item.stand_in) for item in exits}
    beats = [seen.beat for seen in nodes if seen.beat is not None]
    workers = [worker for beat in beats if (beat.attempt, beat.generation) == at for worker in beat.workers]
    return bool(workers) and all(
        item.exit_code is not None or (item.rank, item.stand_in) in gone for item in workers
    )


def _has_begun(worker: WorkerHeartbeat) -> bool:
    """Logs and DeepSpeed's engine give a step without a phase."""
    without_phase = worker.phase is Phase.UNKNOWN and worker.source is not Source.PROGRAM
    return without_phase or worker.phase not in _BEFORE
