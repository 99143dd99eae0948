"""What the rounds leave for whoever shows the runs: values that never change, swapped whole."""

from dataclasses import dataclass

from contract.config import RunConfig
from contract.journaling.history import History
from contract.states import RunState
from supervisor.core.model.actions import Action
from supervisor.core.model.observation import Observation
from supervisor.core.model.verdict import Verdict


@dataclass(frozen=True, kw_only=True)
class Shown:
    """One round's look at a run, what it means, and what was decided on it. `at`: UTC seconds.

    `state`: what the look shows where no supervisor records the run's state; None: the recorded one is true.
    """

    at: float
    observation: Observation
    verdict: Verdict
    actions: tuple[Action, ...]
    config: RunConfig
    state: RunState | None = None


@dataclass(frozen=True, kw_only=True)
class RunSeen:
    """One run as its last round left it. `shown` is None while there was no look in this process."""

    run: str
    history: History
    shown: Shown | None = None

    @property
    def state(self) -> RunState:
        """What the run is in."""
        return (self.shown.state if self.shown else None) or self.history.state

    @property
    def observation(self) -> Observation | None:
        return self.shown.observation if self.shown else None

    @property
    def seen_at(self) -> float | None:
        """UTC seconds of the look."""
        return self.shown.at if self.shown else None
