"""Chooses the one node, and the rank on it, whose step and loss become the metrics of a custom script."""

import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from ciuic.agent.command.progress.curve import CurveWriter
from ciuic.agent.workers.worker import Watched
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.formats.protocol.non_finite import LOSS, WEIGHTS, NonFinite
from ciuic.states import Source

_FIRST_NODE_S = 5.0  # by then the first node's heartbeat would show a step


class LossCurve:
    """Writes a script's metrics on the first node or, if that knows no step, on the last (as for Megatron)."""

    def __init__(self, path: Path, members: Sequence[str], node: str) -> None:
        self._writer = CurveWriter(path)
        self._first, self._is_last = members[0], node == members[-1]
        self._writes = node == self._first
        self._alone_since: float | None = None

    def note(
        self,
        workers: Iterable[Watched],
        peers: Mapping[str, Heartbeat],
        now: float,
        found: NonFinite | None = None,
    ) -> None:
        worker = min((one for one in workers if one.position.step), key=lambda one: one.rank, default=None)
        if worker is None:
            return
        if not self._writes and self._is_last and self._first in peers:
            if any(other.step for other in peers[self._first].workers):
                self._is_last = False
                return
            self._alone_since = now if self._alone_since is None else self._alone_since
            self._writes = now - self._alone_since > _FIRST_NODE_S
        if self._writes:
            self._write(worker, now, found if found and found.ongoing else None)

    def _write(self, worker: Watched, now: float, found: NonFinite | None) -> None:
        position = worker.position
        step, loss_step = position.step, position.loss_step
        loss = math.inf if position.non_finite else position.loss
        if found is not None and found.what == WEIGHTS:  # the program is ended before it reports that step
            step = loss_step = step + (found.step > step)
            loss = math.inf
        elif found and found.what == LOSS and position.source is not Source.LOG and not position.non_finite:
            loss, loss_step = math.inf, 0  # Trainer reports a loss only now and then
        self._writer.note(step, loss, worker.reading.tokens, now, loss_step=loss_step)
