"""Measures, from one poll to the next, whether a flush of snapshots advances, and reads its result."""

import itertools
import os

from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, OrderKind
from ciuic.formats.protocol.memory import EARLY
from ciuic.formats.snapshots.report import snapshot_report
from ciuic.messages import restore_codes
from ciuic.messages.compose import edited
from ciuic.supervisor.core.model.observation import NodeSeen
from ciuic.system import nfs
from ciuic.system.files import read_json
from ciuic.system.masking import masker


class FlushProgress:
    """Measures how long one run's flush has made no progress, on the observer's clock."""

    def __init__(self) -> None:
        self._seen: object = None
        self._moved_at = 0.0

    def idle_s(self, control: Control | None, nodes: tuple[NodeSeen, ...], now: float) -> float:
        """Seconds since a flush was ordered, a node wrote more of it or reported it done; 0 if none was ordered."""
        orders = [item.id for item in control.orders if item.kind == OrderKind.FLUSH] if control else []
        if control is None or not orders:
            return 0.0
        beats = [seen.beat for seen in nodes if seen.beat is not None]
        reports = ((beat, report) for beat in beats if (report := snapshot_report(beat)))
        # The server limits its wait for room.
        written = [(item.flushed_bytes, item.full_folder and beat.sequence) for beat, item in reports]
        seen = (control.attempt, orders[-1], written, sum(orders[-1] in beat.orders_done for beat in beats))
        if seen != self._seen:
            self._seen, self._moved_at = seen, now
        return now - self._moved_at


def read_flush_results(run: RunDir, attempt: int, generation: int) -> dict[int, str]:
    """Attempt → why its last flush failed, "" if it did not. The previous attempt's result may show late."""
    results = {}
    for number in (attempt - 1, attempt) if attempt > 1 and generation <= 1 else (attempt,):
        place = run.attempt(number)
        unclaimed = next(flush for flush in itertools.count(1) if not nfs.exists(place.flush_claim(flush)))
        if unclaimed > 1 and (result := read_json(place.flush_result(unclaimed - 1))) is not None:
            failure = str(restore_codes(result).get("message", "")) if result.get("failed") else ""
            if failure or not str(result.get("order")).startswith(EARLY):  # training went on after that one
                results[number] = failure and edited(failure, masker(os.environ))
    return results
