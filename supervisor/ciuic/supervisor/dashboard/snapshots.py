"""The JSON snapshots that the dashboard serves: the run list, and one run with its history and metrics."""

import json
from collections.abc import Callable, Iterable
from typing import Any

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.states import RunState
from ciuic.supervisor.dashboard.current import header, list_row, rounded, speed_panel
from ciuic.supervisor.dashboard.history import incident_rows, past
from ciuic.supervisor.dashboard.ranks import rank_map
from ciuic.supervisor.dashboard.stacks import Stacks
from ciuic.supervisor.report.curves import Curves, GrowingCurves, Point
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.run_view import build_view, undisplayable

_JOURNAL_BYTES = 4 << 20  # the newest events: some thousands
_EVENTS = 5000


def fleet(runs: Iterable[RunSeen]) -> dict[str, Any]:
    """A row for each run."""
    return {"rows": {seen.run: _row(seen) for seen in runs}}


def _row(seen: RunSeen) -> dict[str, Any]:
    try:
        row = list_row(build_view(seen))
        json.dumps(row, allow_nan=False)  # fail here, not when the whole list is encoded
    except Exception as error:
        return list_row(build_view(undisplayable(seen.run, error)))
    return row


class RunPageData:
    """Builds the snapshot of one run's page, reading its journal and metrics incrementally."""

    def __init__(self, run: RunDir, breathe: Callable[[], None]) -> None:
        self._run = run
        self._curves = GrowingCurves(run, breathe)
        self._stacks = Stacks(run)
        self._reader: JournalReader | None = None
        self._events: list[ev.Event] = []
        self._past_of: tuple[History, RunState, int | None, bool, int] | None = None
        self._past: dict[str, Any] = {}
        self._incidents: dict[str, Any] = {}

    @property
    def unfinished(self) -> bool:
        """Whether more of the metrics is to be read."""
        return self._curves.behind > 0

    def build(self, seen: RunSeen) -> dict[str, Any]:
        """The picture of this poll.

        Raises:
            OSError: a file of the run cannot be read.
        """
        view = build_view(seen)
        history, shown = view.history, seen.shown
        source = (seen.history, view.state, view.failures, view.reports_progress, len(view.unrecorded))
        if changed := source != self._past_of:
            self._read_journal()
            self._past = past(view, [*self._events, *view.unrecorded])
            self._past_of = source
        if changed or history.open_failure:  # its cost grows
            self._incidents = incident_rows(view)
        newest = [item["digest"] for item in self._incidents.values()][-1:]
        picture = {
            "head": header(view, newest[0] if newest else None),
            **self._past,
            "incidents": self._incidents,
            "speed": speed_panel(view),
            "stacks": self._stacks.poll(history),
            "curves": _curves(self._curves.poll(history), self._curves.behind, history),
        }
        if shown is not None and not history.state.final:
            picture["ranks"] = rank_map(shown.observation, shown.verdict, shown.config)
        return picture

    def _read_journal(self) -> None:
        if self._reader is None:
            self._reader = JournalReader(self._run.journal)
            self._reader.leave_out(_JOURNAL_BYTES)
        self._events = [*self._events, *self._reader.new()][-_EVENTS:]


def _curves(curves: Curves, behind: int, history: History) -> dict[str, Any]:
    resumes = {str(item.resume_step) for item in history.generations[1:] if item.resume_step}
    return {
        "width": curves.width,
        "rows": curves.rows,
        "again_rows": curves.undone_rows,
        "dropped": curves.dropped,
        "behind": behind,
        "resumes": dict.fromkeys(sorted(resumes, key=int), 1),
        "broken": {str(key): count for key, count in curves.broken.items()},
        "changes": {str(step): reason for step, reason in curves.changes[-40:]},
        "series": {name: _points(points) for name, points in curves.points.items() if points},
        "again": _points(curves.undone),
    }


def _points(points: dict[int, Point]) -> dict[str, list[float]]:
    """Bucket → [least, greatest, mean]; one number where they are equal."""
    return {str(key): _values(points[key]) for key in sorted(points)}


def _values(point: Point) -> list[float]:
    values = [rounded(value, digits=5) or 0.0 for value in (point.low, point.high, point.mean)]
    return values[:1] if values[0] == values[1] else values
