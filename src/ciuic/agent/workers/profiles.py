"""Passes profile orders to a script's ranks on this node, and has their traces summarized."""

import json
from collections.abc import Sequence
from pathlib import Path
from threading import Thread

from ciuic.agent.containment import contained
from ciuic.agent.workers.worker import Watched
from ciuic.config import RunConfig
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.capabilities import Capability
from ciuic.formats.protocol.control import Control, Order, OrderKind
from ciuic.formats.protocol.profile import finish_profile, raw_trace_of, summary_of
from ciuic_hook.shared.measuring.capture import SUFFIX


class ScriptProfiles:
    """Serves profile requests one at a time, each until all its summaries exist or it times out."""

    def __init__(self, run: RunDir, config: RunConfig) -> None:
        self._run, self._config = run, config
        self._until: dict[str, float] = {}  # by order
        self._collected: set[tuple[str, int]] = set()

    @contained("profiles")
    def poll(self, control: Control, workers: Sequence[Watched], now: float) -> None:
        if any(worker.reading.capabilities & Capability.FULL_PROGRESS for worker in workers):
            return  # the built-in trainer takes its orders from rank 0
        for order in control.orders:
            ours = order.kind == OrderKind.PROFILE and order.args.get("generation") == control.generation
            if ours and now < self._until.setdefault(order.id, now + self._config.monitor.save_s):
                self._serve(order, control, workers)
                return

    def _serve(self, order: Order, control: Control, workers: Sequence[Watched]) -> None:
        place = self._run.attempt(control.attempt).profiles / f"g{control.generation:04d}-order-{order.id}"
        ranks = sorted({*order.args["ranks"]} or {0})
        known = {"run": self._run.run_id, "attempt": control.attempt, "generation": control.generation}
        for worker in workers:
            worker.was_stopped = True  # a wait for a rank that exports must not raise the learned limits
            if worker.stand_in or worker.rank not in ranks or (order.id, worker.rank) in self._collected:
                continue
            wanted = {"steps": order.args["steps"], "trace": str(raw_trace_of(place, worker.rank))}
            if (result := Path(f"{worker.page_path}{SUFFIX}")).exists():
                facts = json.loads(result.read_bytes()) | known | {"order": order.id, "rank": worker.rank}
                arguments = (place, facts | {"ranks": ranks}, self._config.profile.keep)
                Thread(target=contained("profiles")(finish_profile), args=arguments, daemon=True).start()
                self._collected.add((order.id, worker.rank))
                result.unlink()
                wanted = {}
            if (orders := worker.page.orders()[1]).get("profile") != wanted:
                worker.page.give_orders(orders | {"profile": wanted})
        if all(summary_of(place, rank).exists() for rank in ranks):
            self._until[order.id] = 0.0
