"""One line of JSON per optimizer step, written by rank 0."""

import json
import logging
import math
import os
from collections.abc import Callable, Mapping
from typing import Any

from ciuic.formats.data.sampling import Taken
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.integrity import ROW_KEY, Report
from ciuic.messages import with_codes
from ciuic.trainer.batch.plan import Plan
from ciuic.trainer.runtime.progress import Progress
from ciuic.trainer.step import Outcome
from ciuic.trainer.trackers.dispatcher import Tracking

log = logging.getLogger(__name__)

_MOST_WAITING = 16 << 20


class Metrics:
    """Writes this generation's metrics/aNNNN-gNNNN.jsonl, on rank 0 only. A failed write never ends training."""

    def __init__(
        self,
        run: RunDir,
        *,
        attempt: int,
        generation: int,
        active: bool,
        device: Callable[[], Mapping[str, Any]],
        tracking: Tracking | None = None,
        epoch_tokens: int = 0,
        reports: list[Report] | None = None,
    ) -> None:
        """`device`: the newest figures of this rank's GPU, as the node agent gives them; empty without one.

        `epoch_tokens`: the tokens of one epoch; 0 leaves `epoch` out of the lines.
        `reports`: where replays and cross-checks put their findings for the next line.
        """
        self._epoch_tokens = epoch_tokens
        self._device = device
        self._sample = -1
        self.live_settings = ""  # those in force
        self.on_line: Callable[[Mapping[str, Any]], None] = lambda _: None
        self._file = None
        self._tracking = tracking
        self._waiting = b""  # what a file system that refused has not taken yet
        self._refused = False
        self._reports = [] if reports is None else reports
        if active:
            path = run.metrics_of(attempt, generation)
            path.parent.mkdir(exist_ok=True)
            self._file = path.open("ab", buffering=0)

    def close(self) -> None:
        if self._file is not None:
            self.sync()
            self._file.close()
        if self._tracking is not None:
            self._tracking.close()

    def write(
        self,
        progress: Progress,
        outcome: Outcome,
        taken: Taken,
        *,
        plan: Plan,
        changed: str,
        rates: Mapping[str, float],
        seconds: float,
        val_loss: float | None,
    ) -> None:
        """One finished step; readers see the line at once. `positions` is half-open, in sampler positions.

        `plan` is how the step was cut, `changed` why the next one is cut otherwise ("": it is not). `rates` by their names in the line: `lr` is that of the last layer with the head. The routers' figures have one number for each layer with experts.
        """
        if self._file is None:
            return
        line: dict[str, Any] = {
            "step": progress.step,
            "loss": _number(outcome.loss),
            "grad_norm": _number(outcome.grad_norm),
            **rates,
            "tokens": progress.tokens,
            "tokens_per_s": round(outcome.tokens / seconds, 1),
            "step_s": round(seconds, 4),
            "positions": [taken.start, taken.end],
            "global_batch": plan.global_batch,
            "micro_steps": plan.micro_steps,
            "ranks": len(plan.samples),
            "loss_scale": outcome.loss_scale,
            **self._data_figures(progress, outcome),
        }
        if outcome.balance_loss is not None:
            line["balance_loss"] = _number(outcome.balance_loss)
        if outcome.ahead_loss is not None:
            line["mtp_loss"] = _number(outcome.ahead_loss)
        if outcome.indexer_loss is not None:
            line["indexer_loss"] = _number(outcome.indexer_loss)
        if outcome.load is not None:
            line["router_violation"] = [round(value, 3) for value in outcome.load.violation]
            line["router_starved"] = list(outcome.load.starved)
        if outcome.fault is not None:
            line["dropped"] = outcome.fault.text
        if changed:
            line |= with_codes({"batch_change": changed})
        if val_loss is not None:
            line["val_loss"] = _number(val_loss)
        line |= self._device_figures() | self._findings()
        line |= {"live_settings": self.live_settings} if self.live_settings else {}
        self.on_line(line)
        self._waiting += json.dumps(line).encode() + b"\n"
        self._try(self._write_waiting)
        if self._tracking is not None:
            self._tracking.write(line)

    def _findings(self) -> dict[str, str]:
        for report in self._reports:
            log.warning("%s", report.describe())
        found = {ROW_KEY: " ".join(map(str, self._reports))} if self._reports else {}
        self._reports.clear()
        return found

    def _data_figures(self, progress: Progress, outcome: Outcome) -> dict[str, float]:
        named = {
            "epoch": round(progress.tokens / self._epoch_tokens, 4) if self._epoch_tokens else None,
            "useful_tokens": outcome.useful_tokens,
            "supervised_tokens": outcome.supervised_tokens,
        }
        return {name: value for name, value in named.items() if value is not None}

    def _device_figures(self) -> dict[str, float]:
        """Of rank 0's GPU, 0 to 1; each poll of the driver stands in one line only."""
        found = self._device()
        number = found.get("sample", -1)
        if number == self._sample:
            return {}
        self._sample = number
        named = {"gpu_utilization": found.get("utilization"), "gpu_memory": found.get("memory")}
        return {name: round(value, 4) for name, value in named.items() if value is not None}

    def sync(self) -> None:
        """Make the lines so far durable: a checkpoint must never be newer than the metrics that led to it."""
        if self._file is not None:
            self._try(self._write_waiting)
            self._try(lambda: os.fsync(self._file.fileno()) if self._file else None)
        self.flush()

    def flush(self) -> None:
        """Hand what the trackers hold back to the file system, so that it outlives this process."""
        if self._tracking is not None:
            self._tracking.flush()

    def _write_waiting(self) -> None:
        while self._waiting and self._file is not None:
            self._waiting = self._waiting[self._file.write(self._waiting) :]

    def _try(self, work: Callable[[], None]) -> None:
        """A full disk must not end the training: lines wait in memory, so many of them, until there is room again."""
        try:
            work()
        except OSError as error:
            if not self._refused:
                log.warning("metrics cannot be written for now, lines are kept in memory: %s", error)
            self._refused = True
            if len(self._waiting) > _MOST_WAITING:
                self._waiting = self._waiting[self._waiting.index(b"\n", _MOST_WAITING // 2) + 1 :]
        else:
            self._refused = False


def _number(value: float) -> float | None:
    """JSON has no NaN and no infinity."""
    return value if math.isfinite(value) else None
