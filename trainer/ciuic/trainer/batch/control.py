"""Runs adaptive batching: gathers metrics from all ranks, and keeps the plan and the sizes that did not fit."""

import json
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ciuic.config.sections.batch import Batch
from ciuic.formats.layout import RunDir
from ciuic.system import files
from ciuic.trainer.batch.controller import (
    State,
    Summary,
    after_oom,
    after_summary,
    most_samples,
    usual_seconds,
)
from ciuic.trainer.batch.measure import Gauge
from ciuic.trainer.batch.plan import Plan, configured, divided
from ciuic.trainer.batch.reduced import Reduced
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import NoMemoryError
from ciuic.trainer.runtime.worker import Worker

log = logging.getLogger(__name__)


class BatchControl:
    """Chooses the batch plan of each step. It is the same on all ranks, which decide from the same metrics."""

    def __init__(
        self,
        wanted: Batch,
        ranks: Ranks,
        gauge: Gauge,
        remember: Callable[[int], None],
        reduced: Reduced | None = None,
    ) -> None:
        """`remember` keeps for later starts which micro-batch did not fit.

        A `reduced` generation keeps the global batch, and leaves what was learned at full size to the next job.
        """
        self._wanted = wanted
        self._remember = remember
        self._ranks = ranks
        self._gauge = gauge
        self._reduced = reduced
        self._full_ranks = reduced.full_ranks if reduced else ranks.size
        self._full_state = State(plan=configured(wanted, self._full_ranks))
        self._state = self._at_this_size(self._full_state)
        self._reason = ""

    @property
    def plan(self) -> Plan:
        """How the coming step is cut."""
        return self._state.plan

    @property
    def adaptive(self) -> bool:
        """Whether anybody may change the plan."""
        return self._wanted.adaptive != "off"

    def rate_factor(self) -> float:
        """By what the learning rates of the coming step are multiplied: [batch] lr_rule on a grown global batch."""
        grown = self.plan.global_batch / self._wanted.global_batch_size
        match self._wanted.lr_rule:
            case "none":
                return 1.0
            case "sqrt":
                return float(grown**0.5)
            case "linear":
                return float(grown)

    def observe(self, *, worked_s: float, forward_s: float, seconds: float) -> None:
        """Learn from a finished step, and change the plan of the next one when that is worth it."""
        if not self.adaptive or (self._reduced and self._wanted.adaptive == "grow"):
            return
        mine = self._gauge.read(worked_s=worked_s, seconds=seconds)
        mine = replace(mine, sample_s=forward_s / self.plan.samples[self._ranks.rank])
        if self._wanted.source == "prometheus":  # only rank 0 asks, for all
            busy, memory = self._ranks.from_leader((mine.busy, mine.memory))
            mine = replace(mine, busy=busy, memory=memory)
        summary = self._ranks.merged(Summary.of(self._ranks.rank, mine, self._wanted), Summary.merge)
        own = (mine.sample_s or 0.0,)
        self._settle(after_summary(self._state, summary, own, self._wanted, self._seconds_of_all))

    def bound(self, *, micro_batch: int, accumulation: int) -> None:
        """Plan no larger than this from now on; 0 for the micro-batch: only memory decides."""
        self._wanted = self._wanted.model_copy(
            update={"max_micro_batch_size": micro_batch, "max_accumulation_steps": accumulation}
        )

    def out_of_memory(self, error: NoMemoryError) -> None:
        """Plan the same samples in smaller portions.

        Raises:
            NoMemoryError: when there is nothing smaller, or the step cannot be redone in this process; then the
                next start knows what did not fit.
        """
        size = self.plan.micro_batch
        decision = after_oom(self._state, error.ranks, self._wanted)
        if not self.adaptive or decision is None or (self._reduced and not error.ranks):
            raise NoMemoryError(f"{error} (micro-batch {size})") from error
        if not error.ranks:
            self._remember(size)
            raise NoMemoryError(f"{error} (micro-batch {size}; the next start takes less)") from error
        self._settle(decision)

    def told(self) -> str:
        """Why the plan has changed since the last call, or ""."""
        reason, self._reason = self._reason, ""
        return reason

    def state(self) -> dict[str, Any]:
        """What a checkpoint must keep."""
        its = self._full_state if self._reduced else self._state
        return {
            "plan": its.plan.state(),
            "ceiling": its.ceiling,
            "seen": its.seen,
            "began": self._beginning(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on with the plan of the checkpoint, unless [batch] or the number of ranks has changed since."""
        if not state or not self.adaptive:
            return
        if state["began"] != self._beginning():
            log.warning(
                "batch: [batch] or the number of ranks has changed, the plan starts anew: %s", self.plan
            )
            return
        seen = tuple((size, share) for size, share in state["seen"])
        self._full_state = State(plan=Plan.of(state["plan"]), ceiling=state["ceiling"], seen=seen)
        self._state = self._at_this_size(self._full_state)

    def respect(self, too_large: int) -> None:
        """Earlier starts of this run were out of memory with this micro-batch (0: none was)."""
        while too_large and self.adaptive and self.plan.micro_batch >= too_large:
            decision = after_oom(self._state, [], self._wanted)
            if decision is None:
                break
            self._state = replace(decision.state, rest=0)
            log.warning(
                "batch: an earlier start was out of memory with micro-batch %d: now %s", too_large, self.plan
            )

    def _at_this_size(self, full: State) -> State:
        if not self._reduced:
            return full
        limit = min(self._reduced.micro_batch, full.ceiling or self._reduced.micro_batch)
        return State(plan=divided(full.plan.global_batch, self._ranks.size, limit), ceiling=full.ceiling)

    def _beginning(self) -> dict[str, Any]:
        plan = configured(self._wanted, self._full_ranks)
        return {
            **plan.state(),
            "sequence_length": self._wanted.sequence_length,
            "adaptive": self._wanted.adaptive,
        }

    def _settle(self, decision: Any) -> None:
        self._state = decision.state
        if decision.reason:
            self._reason = decision.reason
            log.info("batch: %s", decision.reason)

    def _seconds_of_all(self, state: State) -> list[float] | None:
        """Every rank's seconds per sample. They are gathered only when two single numbers show that a better plan exists."""
        ranks = self._ranks
        (mine,) = usual_seconds(state)
        slowest_s = ranks.merged(mine * state.plan.samples[ranks.rank], max)
        (room,) = ranks.sums(
            most_samples(state, ranks.rank, seconds=mine, slowest_s=slowest_s, wanted=self._wanted)
        )
        return ranks.gather(mine) if room >= state.plan.global_batch else None


def remember_oom(worker: Worker, micro_batch: int, *, length: int) -> None:
    """Tell later starts of this run that a micro-batch did not fit. Never fails: the process is about to end."""
    path = worker.run.attempt(worker.attempt).oom(worker.generation, worker.rank)
    with suppress(OSError):
        files.create_json(path, {"version": 1, "micro_batch": micro_batch, "sequence_length": length})


def too_large_before(run: RunDir, *, length: int) -> int:
    """The smallest micro-batch of samples of this length that an earlier start had no memory for; 0: none."""
    sizes = []
    for path in run.path.glob("attempts/*/oom-*.json"):
        with suppress(OSError, ValueError, KeyError, TypeError):
            found = json.loads(path.read_bytes())
            if found["sequence_length"] == length:
                sizes.append(int(found["micro_batch"]))
    return min(sizes, default=0)
