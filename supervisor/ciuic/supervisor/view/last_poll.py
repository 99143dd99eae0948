"""Immutable snapshots that the reconcile loop publishes for the dashboard and the exporter."""

from dataclasses import dataclass

from ciuic.config import RunConfig
from ciuic.formats.journal.history import History
from ciuic.states import RunState
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.verdict import Verdict


@dataclass(frozen=True, kw_only=True)
class PollResult:
    """The result of one poll of a run: observation, verdict and decided actions. `at`: UTC seconds.

    `state`: the observed state, where no supervisor records one; None: the recorded one is true.
    `logged_step`: the last step in the metrics, read only when nothing else shows progress.
    """

    at: float
    observation: Observation
    verdict: Verdict
    actions: tuple[Action, ...]
    config: RunConfig
    state: RunState | None = None
    logged_step: int | None = None
    disk_problem: str = ""  # why the run directory cannot be written


@dataclass(frozen=True, kw_only=True)
class RunSeen:
    """One run. `shown` is None until its directory has been read; `problem` says why that failed.

    `alerts_configured`: whether a receiver has credentials, which only the supervisor's process can know.
    """

    run: str
    history: History
    shown: PollResult | None = None
    problem: str = ""
    alerts_configured: bool | None = None

    @property
    def state(self) -> RunState:
        """What the run is in."""
        if self.history.state.final:
            return self.history.state
        if self.problem:
            return RunState.UNKNOWN
        return (self.shown.state if self.shown else None) or self.history.state

    @property
    def observation(self) -> Observation | None:
        return self.shown.observation if self.shown else None

    @property
    def seen_at(self) -> float | None:
        """UTC seconds of the poll."""
        return self.shown.at if self.shown else None
