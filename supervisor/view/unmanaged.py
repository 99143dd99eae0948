"""Looks at a run that the supervisor leaves alone: people see it beside the others, as it is."""

from contract.layout import RunDir
from supervisor.adapters.rundir import Observer
from supervisor.view.effective_state import as_seen
from supervisor.view.load import read
from supervisor.view.snapshot import Shown


class Onlooker:
    """Reads files only; keeps what one look cannot show."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._observer = Observer(run)

    def look(self, now: float, monotonic: float) -> Shown | None:
        """What the run is at; None where its files cannot be read: nothing rests on it."""
        try:
            seen = read(self._run, now, monotonic, slurm=None, observer=self._observer)
        except (OSError, ValueError):
            return None
        return Shown(
            at=now,
            observation=seen.observation,
            verdict=seen.verdict,
            actions=(),
            config=seen.config,
            state=as_seen(seen, now).history.state,
        )
