"""Profiles of a few steps, by schedule or as asked. While there is none a step costs three comparisons."""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from ciuic.config.sections.profile import Profile
from ciuic.formats.protocol.profile import finish_profile, raw_trace_of
from ciuic.states import Phase
from ciuic.trainer.profiling.parts import Parts
from ciuic.trainer.runtime.worker import Worker
from ciuic_hook.shared.measuring.capture import Capture
from ciuic_hook.shared.progress import ProgressRecord

log = logging.getLogger(__name__)

SCHEDULED = "schedule"
_LAST_S = 60.0


class Profiler:
    """Records profiles. Every rank calls it between steps and knows every profile, so all agree on its steps."""

    def __init__(
        self, wanted: Profile, worker: Worker, page: ProgressRecord, network: Any, size: int
    ) -> None:
        self._wanted, self._worker, self._page = wanted, worker, page
        self._network, self._size = network, size
        self._asked: list[Mapping[str, Any]] = []
        self._ends_at: int | None = None  # the last step of the profile that is going on, on any rank
        self._capture: Capture | None = None
        self._writing: list[threading.Thread] = []

    def ask(self, order: Mapping[str, Any]) -> None:
        """An order of a person or the supervisor, the same on all ranks at the same step."""
        self._asked.append(order)

    def between(self, step: int, meet: Callable[[], object] = lambda: None) -> None:
        """After `step`, before the next one. `meet` returns when all ranks have called it.

        Starting, stopping and exporting can take minutes. All ranks spend that time in the profile phase: one that went
        ahead would stand still in the next step, whose timeout is a few step times.
        """
        if self._capture is not None:
            self._capture.stepped()
        ends = self._ends_at is not None and step >= self._ends_at
        order = self._next(step) if ends or self._ends_at is None else None
        if ends or order is not None:
            self._page.mark(step=step, phase=Phase.PROFILE)
            self._finish()
            if order is not None:
                self._begin(order, step)
            meet()

    def close(self) -> None:
        """The training is over: keep what was recorded, and wait for what is being written."""
        if self._ends_at is not None or self._writing:
            self._page.enter(Phase.PROFILE)
        self._finish()
        deadline = time.monotonic() + _LAST_S
        for thread in self._writing:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _next(self, step: int) -> Mapping[str, Any] | None:
        if self._asked:
            return self._asked.pop(0)
        every = self._wanted.every_steps
        due = step in self._wanted.at_steps or (every and step and not step % every)
        return {"id": SCHEDULED} if due else None

    def _begin(self, order: Mapping[str, Any], step: int) -> None:
        steps, worker = order.get("steps") or self._wanted.steps, self._worker
        asked = dict.fromkeys(order.get("ranks") or self._wanted.ranks)
        ranks = [rank for rank in asked if rank < self._size]
        self._ends_at = step + 1 + steps
        if worker.rank not in ranks:
            return
        log.info("profiles steps %d to %d for %s", step + 2, self._ends_at, order["id"])
        self._capture, self._parts = Capture(steps), Parts(self._network)
        facts = self._capture.facts
        facts.update(run=worker.run.run_id, attempt=worker.attempt, generation=worker.generation)
        facts.update(order=order["id"], first_step=step + 2, rank=worker.rank, ranks=ranks)
        self._capture.start()

    def _finish(self) -> None:
        capture, self._capture, self._ends_at, worker = self._capture, None, None, self._worker
        if capture is None:
            return
        self._parts.close()
        place = worker.run.attempt(worker.attempt).profile(worker.generation, capture.facts["first_step"])
        capture.export(str(raw_trace_of(place, worker.rank)))
        if capture.facts.get("error") == "ended" and capture.facts["order"] == SCHEDULED:
            return
        log.info("profile in %s: %s", place, capture.facts.get("error", "recorded"))
        arguments = (place, capture.facts, self._wanted.keep)
        thread = threading.Thread(target=finish_profile, args=arguments, name="profile", daemon=True)
        self._writing = [*filter(threading.Thread.is_alive, self._writing), thread]
        thread.start()
