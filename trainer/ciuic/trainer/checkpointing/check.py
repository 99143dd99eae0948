"""Compares a loaded state with the fingerprint of its save, and repeated steps with their first pass."""

import logging
import os
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from ciuic.config import RunConfig, dump
from ciuic.formats.checkpoints.resume import record_check
from ciuic.formats.layout import parse_checkpoint_name
from ciuic.formats.protocol.metrics import row_of
from ciuic.trainer.checkpointing.fingerprint import Fingerprint, merged
from ciuic.trainer.checkpointing.provenance import changes
from ciuic.trainer.checkpointing.resume import ResumePoint
from ciuic.trainer.engine import loss_scale
from ciuic.trainer.reshape.partitions import inner_optimizer
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import ReadError, RefusedError
from ciuic.trainer.runtime.worker import Worker
from ciuic_hook.shared.verification import result
from ciuic_hook.shared.verification.steps import COMPARED, differences

log = logging.getLogger(__name__)
_State = Mapping[str, Any]  # the content of a rank's own file

# Prefixes of the settings that may change a step.
_SETTINGS = ("model", "data", "optimizer", "schedule", "batch", "precision", "numerics", "deepspeed", "run")
# The changes after which a part starts anew by design.
_RESET_BY = {
    result.OPTIMIZER: ("optimizer.name",),
    "loss scale": ("precision", "deepspeed"),
    "spike guard": ("numerics.spike_window",),
    "batch plan": ("batch", "ranks"),
    "random state": ("job.gpus", "ranks"),
}
_CONDITIONS = ("ranks", "global_batch", "micro_steps", "live_settings", "dropped")  # of comparable steps
_TAIL_BYTES = 8 << 20  # of the first pass's metrics: about 15,000 steps


class ResumeCheck:
    """Checks one rank's resumed state against the saved one. `data`: a checksum of the data's indexes."""

    def __init__(self, config: RunConfig, worker: Worker, ranks: Ranks, engine: Any, data: int) -> None:
        self._config, self._worker, self._ranks, self._engine = config, worker, ranks, engine
        self._inputs = {"recipe": dump(config), "data": data}
        self._first: dict[int, Any] = {}
        self._step, self._exact = 0, True

    @cached_property
    def _tensors(self) -> Fingerprint:
        return Fingerprint(self._engine)

    def record(self, state: _State) -> dict[str, Any]:
        """Empty if the state cannot be read, as with an optimizer on NVMe."""
        try:
            return {**self._tensors.record(), **self._inputs, "values": self._values(state)}
        except Exception:  # must not cost a checkpoint; its resume is reported as unchecked
            log.debug("no fingerprint", exc_info=True)
            return {}

    def _values(self, state: _State) -> dict[str, str]:
        engine, kept, random = self._engine, state["kept"], state["random"]
        updates = (int(item["step"]) for item in inner_optimizer(engine).state.values() if "step" in item)
        values = {
            result.OPTIMIZER: max(updates, default=0),
            result.SCHEDULE: kept["rates"],
            result.POSITION: state["progress"],
            "loss scale": getattr(engine.optimizer, "dynamic_loss_scale", False) and loss_scale(engine),
            "spike guard": kept["guard"],
            "batch plan": self._config.batch.adaptive != "off" and kept["batch"],
            "random state": zlib.crc32(random["torch" if random.get("cuda") is None else "cuda"].numpy()),
        }
        return {part: repr(value) for part, value in values.items()}

    def compare(self, point: ResumePoint, saves: list[_State], now: _State, resized: Iterable[str]) -> None:
        """On all ranks. `saves`: the file that this rank has restored, then its share of the others.

        Raises:
            ReadError: a snapshot's state differs. The supervisor starts the next generation from disk.
            RefusedError: the state differs, and the run must stop.
        """
        records, self._step = [save.get("fingerprint") or {} for save in saves], point.progress.step
        if any(self._ranks.sums(not (all(records) and now["fingerprint"]))):
            self._conclude(result.Check(self._step, unchecked=(result.EVERYTHING,)))
            return
        saved, ranks = records[0], self._ranks
        tables = ranks.to_leader(merged(*(item["table"] for item in records)))
        table = ranks.from_leader(merged(*tables))
        weights, optimizer = self._tensors.compare(table, saved["buffers"])
        equal = {
            part: it == saved["values"].get(part, it) for part, it in now["fingerprint"]["values"].items()
        }
        equal |= {result.WEIGHTS: weights, result.OPTIMIZER: optimizer and equal[result.OPTIMIZER]}
        counts = dict(zip(equal, ranks.sums(*(not item for item in equal.values())), strict=True))
        if count := counts[result.WEIGHTS]:
            text = "%s: the weights differ from the saved ones on %.0f of %d ranks"
            log.error(text, point.checkpoint, count, ranks.size)
        self._explain(point, saved, [part for part, count in counts.items() if count], resized)

    def _explain(self, point: ResumePoint, saved: _State, parts: list[str], resized: Iterable[str]) -> None:
        worker, recipe = self._worker, saved["recipe"]
        lines = [] if recipe == self._inputs["recipe"] else changes(recipe, self._config)
        keys = [line.partition(":")[0] for line in lines]
        keys += [result.DATA] * (saved["data"] != self._inputs["data"])
        keys += ["ranks"] * (point.ranks != worker.world_size)
        reset = [part for part in parts if any(key.startswith(_RESET_BY.get(part, ())) for key in keys)]
        changed = tuple(key for key in keys if key.startswith(_SETTINGS))
        lost = tuple(part for part in parts if part not in reset)
        check = result.Check(self._step, changed=changed, lost=lost, unchecked=(*reset, *resized))
        self._conclude(check, elsewhere=lost if point.snapshot and point.saved_step else ())
        self._exact = not lost
        rolled_back = worker.bounds.max_step >= 0 or {*worker.skip_windows} - {*point.skip_windows}
        if (
            worker.leads
            and not (changed or rolled_back)
            and (name := parse_checkpoint_name(point.checkpoint))
        ):
            wanted = tuple(b'{"step": %d,' % (self._step + 1 + number) for number in range(COMPARED))
            with suppress(OSError), worker.run.metrics_of(*name[1:]).open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
                self._first = {
                    row["step"]: row for it in file if it.startswith(wanted) and (row := row_of(it))
                }

    def repeated(self, row: Mapping[str, Any]) -> None:
        """On rank 0, with each line of the metrics."""
        first = self._first.get(row["step"])
        if first is None or any(first.get(key) != row.get(key) for key in _CONDITIONS):
            self._first = {}
            return
        passes = [
            {result.BATCH: it["positions"], result.RATE: [it["lr"]], result.LOSS: [it["loss"] or 0.0]}
            for it in (first, row)
        ]
        for item in passes:  # the tolerance is relative, and positions become large
            item[result.BATCH] = [position - first["positions"][0] for position in item[result.BATCH]]
        precise = self._ranks.device.type == "cpu" and self._config.precision.dtype == "fp32"
        if found := differences(
            passes[0], passes[1], (2e-3 if precise else 2e-2) * (row["step"] - self._step)
        ):
            self._first = {}
            conclusive = self._exact and (precise or found != (result.LOSS,))
            check = result.Check(self._step, repeated_step=row["step"], differs=found)
            self._conclude(check, accepted=() if conclusive else ("*",))

    def _conclude(
        self, check: result.Check, accepted: Sequence[str] = (), elsewhere: Sequence[str] = ()
    ) -> None:
        worker = self._worker
        decision = result.decide(check, [*self._config.checkpoint.accept_loss, *accepted], elsewhere)
        if decision.outcome is result.Outcome.OTHER_CANDIDATE:
            raise ReadError(f"the snapshot was not loaded: its state differs ({', '.join(decision.names)})")
        check = result.reported(check, decision)
        if worker.leads:
            found = {key: value for key, value in vars(check).items() if value and key != "step"}
            text = "; ".join(f"{key}: {value}" for key, value in found.items()) or "verified"
            log.log(logging.INFO if check.verified else logging.WARNING, "resume check: %s", text)
        if worker.leads or check.stops:  # another rank's exit may end the first
            with suppress(OSError):  # a full disk must not end the training
                record_check(worker.run, worker.attempt, worker.generation, check)
        if check.stops:
            raise RefusedError(result.refusal(check))
