"""Runs that were over before this supervisor came: it cares for none of them, but a page shows how far each got, and how large it was."""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from contract.config import read_resolved
from contract.layout import Root
from contract.states import JobState
from supervisor.adapters.queues import job_id_of, recorded_end
from supervisor.adapters.rundir import Observer
from supervisor.core.detect.judge import judge
from supervisor.core.model.observation import JobLook
from supervisor.view.snapshot import RunSeen, Shown

_AT_ONCE = 8  # of hundreds that are over, so many are read for one picture; the next one has more


class OverBefore:
    """Looks once at the files of each, and again when its journal has grown. For one thread."""

    def __init__(self, root: Root, breathe: Callable[[], None]) -> None:
        self._root = root
        self._breathe = breathe
        self._looks: dict[str, RunSeen] = {}

    def looked_at(self, runs: Sequence[RunSeen], first: Collection[str] = ()) -> list[RunSeen]:
        """The runs, those that are over with what their files say. `first`: who wants to be read before others."""
        left = _AT_ONCE
        found: dict[str, RunSeen] = {}
        for seen in sorted(runs, key=lambda seen: seen.run not in first):
            found[seen.run] = seen
            if seen.shown is not None or not seen.history.state.final:
                continue
            known = self._looks.get(seen.run)
            if (known is None or known.history is not seen.history) and left:
                left -= 1
                known = self._looks[seen.run] = self._try(seen)
                self._breathe()
            found[seen.run] = replace(known, history=seen.history) if known else seen
        self._looks = {name: known for name, known in self._looks.items() if name in found}
        return [found[seen.run] for seen in runs]

    def _try(self, seen: RunSeen) -> RunSeen:
        """With what the journal tells alone, where the files cannot be read: one run's trouble costs the others nothing."""
        try:
            return self._look(seen)
        except Exception:  # whatever lies there; it is over, and nothing rests on it
            return seen

    def _look(self, seen: RunSeen) -> RunSeen:
        """Without the queue: its word on a job that is over stands in the journal."""
        run, history, now = self._root.run(seen.run), seen.history, time.time()
        config = read_resolved(run.config)

        def job(number: int) -> JobLook:
            unknown = JobLook(state=JobState.UNKNOWN, job_id=job_id_of(history, number))
            return recorded_end(history, number) or unknown

        observer = Observer(run)
        try:
            observation = observer.look(config, job, time.monotonic())
        finally:
            observer.close()
        verdict = judge(observation, history, config, now)
        shown = Shown(at=now, observation=observation, verdict=verdict, actions=(), config=config)
        return replace(seen, shown=shown)
