"""Healthy stalls in the simulated run. The real judge decides whether each one is waited for."""

import math
from dataclasses import dataclass, replace

from ciuic.states import VerdictKind
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy import notices
from ciuic.supervisor.simulate import observations
from ciuic.supervisor.simulate.controller import SimulatedSupervisor
from ciuic.supervisor.simulate.detection import first_age_s
from ciuic.supervisor.simulate.faults import Streams
from ciuic.supervisor.simulate.scenario import HOUR_S, Kind, Scenario


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How long a stall held up the run, and the verdict if the supervisor ended it: a false kill."""

    seconds: float
    kill: Verdict | None = None


class Stalls:
    """Draws harmless stalls, and asks the real judge whether each one is waited for.

    `due_in_s`: training time until the next one. `usual_s`: the longest wait that the agents have seen end.
    """

    def __init__(self, scenario: Scenario, streams: Streams, supervisor: SimulatedSupervisor) -> None:
        self._scenario, self._streams, self._supervisor = scenario, streams, supervisor
        self.usual_s = scenario.step_s
        self.due_in_s = self._gap_s()

    def strike(self, calm: Observation, now: float, most_s: float) -> Outcome:
        """The first node of `calm` pauses for at most `most_s`, on top of a step's usual time."""
        scenario, supervisor, step_s = self._scenario, self._supervisor, self._scenario.step_s
        self.due_in_s = self._gap_s()
        seconds = min(most_s, scenario.stall.draw(self._streams["stall-lengths"]))
        working = self._streams["stall-kinds"].random() < scenario.stall_working

        def seen_at(age_s: float) -> Observation:
            stalled = observations.failing(calm, Kind.HANG, calm.members[:1], age_s)
            return observations.working(stalled) if working else stalled

        last = seen_at(step_s + seconds)
        verdict = supervisor.judge(last, now)
        if verdict.failed:
            age_s = first_age_s(lambda age_s: supervisor.judge(seen_at(age_s), now).failed)
            return Outcome(seconds=max(0.0, age_s - step_s), kill=supervisor.judge(seen_at(age_s), now))
        self.usual_s = max(self.usual_s, step_s + seconds)
        if verdict.kind is VerdictKind.STALLED:
            supervisor.append(judgement(last, verdict), now + seconds)
            after = replace(calm, usual=dict.fromkeys(calm.usual, self.usual_s))
            for event in notices.over(supervisor.history, after, supervisor.config):
                supervisor.append(event, now + seconds)
        return Outcome(seconds=seconds)

    def _gap_s(self) -> float:
        rate = self._scenario.stalls / (1000 * HOUR_S)
        return -math.log1p(-self._streams["stall-times"].random()) / rate if rate else math.inf
