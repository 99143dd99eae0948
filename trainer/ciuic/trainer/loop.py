"""The training loop. `train` is the whole story of a run; each line's detail has a module of its own."""

import logging
import os
import time
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

from ciuic.config import RunConfig
from ciuic.formats.data.sampling import Taken
from ciuic.states import ExitCode, Phase
from ciuic.trainer.batch.clock import Clock, clock_for
from ciuic.trainer.batch.control import BatchControl
from ciuic.trainer.checkpointing.interval import SaveSchedule
from ciuic.trainer.checkpointing.manager import Checkpoints
from ciuic.trainer.checkpointing.memory.snapshots import EngineSnapshots
from ciuic.trainer.data.batches import Batches, Window, _span
from ciuic.trainer.engine import lower_scale
from ciuic.trainer.evaluate import Evaluation
from ciuic.trainer.integrity.cross_check import CrossCheck
from ciuic.trainer.integrity.replay import Replay
from ciuic.trainer.live_settings import HotSettings
from ciuic.trainer.metrics import Metrics
from ciuic.trainer.modeling.compilation import CompiledLayers, compiler_of
from ciuic.trainer.modeling.moe_balance import Routers
from ciuic.trainer.modeling.sparse_indexer import Indexers
from ciuic.trainer.optim.grad_clip import UpdateMonitor, weights_are_finite
from ciuic.trainer.optim.lr_schedule import Rates
from ciuic.trainer.optim.step_guard import Guard, where
from ciuic.trainer.profiling.capture import Profiler
from ciuic.trainer.runtime.control import Orders
from ciuic.trainer.runtime.distributed import Ranks
from ciuic.trainer.runtime.errors import NoMemoryError, NumericsError, TrainerError
from ciuic.trainer.runtime.progress import Progress
from ciuic.trainer.step import Instruments, Outcome, StepRequests, refuse_broken_weights, take_step
from ciuic_hook.shared.measuring.batch_record import Record
from ciuic_hook.shared.measuring.flops import flop_facts
from ciuic_hook.shared.measuring.stopwatch import stopwatch
from ciuic_hook.shared.progress import Capability, ProgressRecord, offer
from ciuic_hook.shared.snapshots.schedule import following
from ciuic_progress import StopFlag

log = logging.getLogger(__name__)
_CAPABILITIES = (
    Capability.FULL_PROGRESS
    | Capability.RESUME_RECORD
    | Capability.SAVE_ON_REQUEST
    | Capability.LIVE_SETTINGS
    | Capability.PROFILES
)


@dataclass(frozen=True, kw_only=True)
class TrainingLoop:
    """Runs the steps, evaluations and saves. All ranks save and stop at the same step."""

    config: RunConfig
    ranks: Ranks
    engine: Any
    batches: Batches
    control: BatchControl
    rates: Rates
    guard: Guard
    routers: Routers
    indexers: Indexers
    watch: UpdateMonitor
    evaluation: Evaluation | None
    checkpoints: Checkpoints
    cadence: SaveSchedule
    metrics: Metrics
    page: ProgressRecord
    stop: StopFlag
    orders: Orders
    hot: HotSettings
    profiler: Profiler
    snapshots: EngineSnapshots
    replay: Replay | None
    cross_check: CrossCheck

    @cached_property
    def _batch_record(self) -> Record:
        return Record(os.environ.get("CIUIC_PAGE", ""))

    def train(self, progress: Progress) -> ExitCode:
        """Train from `progress` to the run's target, or until all ranks agree to save and leave."""
        compiler = compiler_of(self.engine.module)
        stopwatch.start(os.environ.get("CIUIC_PAGE", ""))
        self.page.listener = stopwatch.enter
        if self.ranks.device.type == "cuda":
            stopwatch.device = self.ranks.device
            stopwatch.facts |= flop_facts(self.engine.module, self.ranks.device)
        try:
            with compiler.marking(self.page) if compiler else nullcontext():
                code = self._train(progress, compiler)
        except TrainerError as error:  # agreed by all ranks: a save in flight can still come to its end
            self.checkpoints.drain()
            if self.replay and isinstance(error, NumericsError):
                raise self.replay.explained(error, sound=self.watch.sound) from None
            raise
        stopwatch.write()
        self.profiler.close()
        return code

    def _train(self, progress: Progress, compiler: CompiledLayers | None) -> ExitCode:
        self.hot.take_over(progress.step)
        offer(self.page, _CAPABILITIES | (Capability.SNAPSHOTS if self.snapshots.enabled else 0))
        clock = clock_for(self.ranks.device, wanted=self.control.adaptive)
        while not self.finished(progress):
            started = time.perf_counter()
            window, rates, outcome = self.step(progress, clock)
            self.page.region("settle")
            agreed, plan = outcome.agreed, self.control.plan
            self.checkpoints.poll(agreed)
            self.settle(outcome, window.taken, progress)
            progress = progress.after(window.taken, outcome.tokens)
            self.page.report(loss=outcome.loss, tokens=progress.tokens)
            if self.checkpoints.jumps and outcome.fault is None:
                self.checkpoints.jumps.add(progress.step, outcome.loss, rates["lr"])
            seconds = time.perf_counter() - started
            forward_s, worked_s = clock.take()
            self.control.observe(forward_s=forward_s, worked_s=worked_s, seconds=seconds)
            self.cross_check.observe(seconds)
            val_loss = self.evaluate(progress)
            self.cadence.evaluated(val_loss)
            if compiler:
                compiler.report()
            self.page.region("settle")
            self.metrics.live_settings = self.hot.summary
            self.metrics.write(
                progress,
                outcome,
                window.taken,
                plan=plan,
                changed=self.control.told(),
                rates=rates,
                seconds=seconds,
                val_loss=val_loss,
            )
            self.snapshots.pace.stepped(seconds)
            last = agreed.stop or self.finished(progress)
            saving = last or agreed.save or agreed.due or self.cadence.due_at(progress.step)
            # No snapshot of the last step: a generation that resumed there would end without a checkpoint.
            if self.snapshots.due(agreed) and not last:
                self.snapshot(progress, loss=outcome.loss, saving=saving)
            if saving:
                self.save(progress, agreed, loss=outcome.loss, last=last)
            if agreed.news:
                self.hot.take_over(progress.step)
            if agreed.stop and not self.finished(progress):
                return ExitCode.SAVED
            if not last:  # the final save and evaluation are no cost of a step
                stopwatch.stepped()
            self.profiler.between(progress.step, meet=lambda: self.ranks.sums(0))
        return ExitCode.FINISHED

    def step(self, progress: Progress, clock: Clock) -> tuple[Window, dict[str, float], Outcome]:
        """One step over the next samples, in smaller portions when a device has no room for those planned.

        Raises:
            NoMemoryError: not even single samples fit, or this rank must start anew to try smaller portions.
        """
        ordered, due = self.orders.checkpoint_wanted(), self.cadence.due()
        self._demand_snapshot(progress, saves=ordered or due or self.cadence.due_at(progress.step + 1))
        while True:
            plan = self.control.plan
            self.page.mark(step=progress.step, phase=Phase.DATA)
            span = _span(self.batches, progress.position, plan)
            self._batch_record.write(step=progress.step + 1, window=span, can_skip=True)
            window = self.batches.window(progress.position, plan)
            tokens = progress.tokens + plan.global_batch * self.config.batch.sequence_length
            rates = self.rates.write(self.engine, tokens, self.control.rate_factor() * self.hot.rate_factor)
            wishes = replace(
                self.checkpoints.wishes(),
                stop=self.stop.requested,
                save=ordered,
                due=due,
                redo=self.control.adaptive,
                news=self.hot.wanted(),
            )
            take = partial(self._take, progress.step, clock, wishes)
            try:
                outcome = (
                    self.replay.run(take, window, self._window_of, progress.step)
                    if self.replay
                    else take(window)
                )
            except NoMemoryError as error:
                self.control.out_of_memory(error)
                clock.take()
            else:
                return window, rates, outcome

    def _demand_snapshot(self, before: Progress, *, saves: bool) -> None:
        """Of the coming step, if the first save follows it, or the first evaluation or the end follows the next."""
        tokens = 2 * self.control.plan.global_batch * self.config.batch.sequence_length
        later = replace(before, step=before.step + 2, tokens=before.tokens + tokens)
        evaluates = self.evaluation is not None and not later.step % self.config.data.evaluate_interval_steps
        boundary = following(save=saves, evaluation=evaluates, end=self.finished(later))
        self.snapshots.before_step(before.step + 1, boundary, self.checkpoints.saved_step)

    def _window_of(self, position: int, rank: int) -> Window:
        return self.batches.window(position, self.control.plan, rank)

    def _take(self, step: int, clock: Clock, wishes: StepRequests, window: Window) -> Outcome:
        instruments = Instruments(
            page=self.page,
            watch=self.watch,
            clock=clock,
            routers=self.routers,
            indexers=self.indexers,
            ahead_weight=self.config.model.mtp_loss_weight,
            before_update=self.snapshots.before_update,
            verify=partial(self.cross_check.run_if_due, step + 1, self.control.plan.micro_steps),
        )
        return take_step(self.engine, window, self.ranks, instruments, step=step, wishes=wishes)

    def snapshot(self, progress: Progress, *, loss: float, saving: bool) -> None:
        """Copy this step's state into the agent's memory. `saving`: a checkpoint of it is about to be written."""
        self.metrics.flush()
        manifest = self.checkpoints.manifest(progress, loss=loss, val_loss=self.cadence.val_loss)
        facts = {**manifest.facts, **self.cadence.facts(progress.step, saving=saving)}
        own_files = partial(self.checkpoints.own_files, self.engine, progress)
        self.snapshots.take(replace(manifest, facts=facts), own_files, sound=self.watch.sound)

    def save(self, progress: Progress, agreed: StepRequests, *, loss: float, last: bool) -> None:
        """Save this step, unless its weights are not fit to be kept."""
        started = time.perf_counter()
        refuse_broken_weights(self.ranks, self.watch, *self.ranks.sums(not self.watch.sound))
        self.metrics.sync()
        done = self.checkpoints.save(
            self.engine, progress, agreed, loss=loss, val_loss=self.cadence.val_loss, must=last
        )
        self.cadence.saved(time.perf_counter() - started if done else None, progress.step)

    def settle(self, outcome: Outcome, taken: Taken, before: Progress) -> None:
        """Learn from a step that was applied, or let the guard decide about one that was not."""
        if outcome.fault is None:
            if outcome.supervised_tokens == 0:
                log.warning(
                    "step %d has no supervised token: truncation removed its answers; raise batch.sequence_length",
                    before.step + 1,
                )
            else:
                self.guard.accept(outcome.grad_norm)
                self.rates.observe(before.tokens + outcome.tokens, outcome.loss)
            self.watch.last = where("", before.step, taken.start, taken.end).strip()
            self.watch.sound = weights_are_finite(self.engine)
            return
        self.guard.drop(outcome.fault, taken, step=before.step)
        if self.config.numerics.on_nan == "lower-scale":
            lower_scale(self.engine)

    def finished(self, progress: Progress) -> bool:
        """Whether the run's target is reached."""
        run = self.config.run
        return progress.step >= run.steps if run.steps else progress.tokens >= run.tokens

    def evaluate(self, progress: Progress) -> float | None:
        """Loss on the held-out part when it is due, and at the end of the run."""
        if self.evaluation is None:
            return None
        if progress.step % self.config.data.evaluate_interval_steps and not self.finished(progress):
            return None
        return self.evaluation.loss(self.engine, self.page, step=progress.step)
