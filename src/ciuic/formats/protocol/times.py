"""When a generation's workers started and began to train, as a heartbeat's health tells it."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from ciuic.formats.protocol.heartbeat import WorkerHeartbeat
from ciuic.states import Phase, Source

TIMES = "times"
"""`at`: the heartbeat's time by its node's clock (UTC). `started`, `begun`, `stepped`: so many seconds before it the
workers started, reported their `first_step`, and completed a new one. What has not happened is missing."""
_STARTING = frozenset({Phase.START, Phase.COMPILE, Phase.LOAD})


@dataclass(kw_only=True)
class Milestones:
    """The agent's record of one generation, on its monotonic clock."""

    generation: int = 0
    first_step: int = 0
    reached: dict[str, float] = field(default_factory=dict)

    def report(self, workers: Sequence[WorkerHeartbeat], now: float, utc: float) -> dict[str, float]:
        """The value of `TIMES` for a heartbeat with these workers. `utc` is `now` on the wall clock."""
        self.reached.setdefault("started", now)
        if counting := [worker for worker in workers if _counts(worker)]:
            step = min(worker.step for worker in counting)
            if "begun" not in self.reached:
                self.reached["begun"], self.first_step = now, step
            if step != self.first_step or any(worker.source is Source.LOG for worker in counting):
                self.reached.setdefault("stepped", now)
        ages = {name: round(now - at, 3) for name, at in self.reached.items()}
        return {"at": round(utc, 3), "first_step": self.first_step, **ages}


def _counts(worker: WorkerHeartbeat) -> bool:
    reports = worker.source in {Source.PROGRAM, Source.FRAMEWORK} and worker.phase is not Phase.UNKNOWN
    return worker.phase not in _STARTING and (reports or worker.step > 0)
