"""What `status` and the dashboard give for a history and an observation."""

from ciuic.supervisor.dashboard.current import header, list_row
from ciuic.supervisor.view.last_poll import PollResult, RunSeen
from ciuic.supervisor.view.run_view import build_view
from ciuic.supervisor.view.status import status_output


def status_of(history, observation, verdict, config, now):
    shown = PollResult(at=now, observation=observation, verdict=verdict, actions=(), config=config)
    return status_output(build_view(RunSeen(run=history.run, history=history, shown=shown)))


def row_of(seen):
    return list_row(build_view(seen))


def header_of(seen):
    return header(build_view(seen), None)
