"""Progress, checkpoints, snapshots and resuming for a loop that uses `ciuic_progress.keep`."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from importlib import import_module
from typing import Any

from ciuic_hook.adapters.common import loss as _loss
from ciuic_hook.adapters.common.identity import of_loop
from ciuic_hook.adapters.keep.passed_phases import PassedPhases
from ciuic_hook.adapters.keep.state import LoopStateAdapter
from ciuic_hook.resume.checking import FEATURE as _CHECKING
from ciuic_hook.resume.checking import STEPS
from ciuic_hook.resume.coordinator import ResumeCoordinator
from ciuic_hook.resume.run_context import RunContext, in_framework
from ciuic_hook.resume.selection import choose
from ciuic_hook.runtime import saving
from ciuic_hook.runtime.batches import FEATURE as _BATCHES
from ciuic_hook.runtime.batches import Batches
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.step_reporter import StepReporter
from ciuic_hook.shared.log import attempt, outlives_run
from ciuic_hook.shared.progress import Phase, default_store
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.ledger import FLUSHED, Kind, of_kind
from ciuic_hook.shared.saves.space import PLAN
from ciuic_hook.shared.snapshots.schedule import Boundary, following
from ciuic_hook.shared.training.global_generators import set_random_state
from ciuic_hook.shared.verification.result import BATCH, TOTAL

_FEATURE = "the loop's progress"
_KEPT = 2


class Loop:
    """Drives a `keep` loop, and loads on creation. A failed save or load raises, as the program's own would."""

    def __init__(self, job: RunContext, objects: Mapping[str, Any], folder: str, save_steps: int) -> None:
        dist = import_module("torch").distributed
        self._dist = dist if default_store() is not None else None
        rank, size = (dist.get_rank(), dist.get_world_size()) if self._dist else (0, 1)
        name = unique_name(os.environ["CIUIC_RUN_DIR"]) + (f"-{job.trainings + 1}" if job.trainings else "")
        folder = os.path.abspath(folder or os.path.join("ciuic-checkpoints", name))
        self._job, self._first, self._save_steps = job, rank == 0, save_steps
        self._program = LoopStateAdapter(objects, folder, rank)
        signature, ranks = (
            json.dumps([os.path.basename(sys.argv[0]), *sorted(objects)]),
            job.next_ranks(rank, size),
        )
        start = job.entry(Kind.STARTED, framework="loop", folder=folder, signature=signature)
        decision = choose(job, ranks, start, lambda: None, lambda: of_loop(objects, folder, size))
        self._training = ResumeCoordinator(job, ranks, decision, self._program)
        self._snapshots, self._checker = self._training.snapshots, self._training.checker
        self._progress: StepReporter | None = None
        PassedPhases.active = None
        self.step, self._random, self._began = 0, dict[str, Any](), False
        attempt(_CHECKING, self._checker.before_load)
        self._load()
        self._passed: PassedPhases | None = None  # phases that ended before the loaded step

    def _load(self) -> None:
        if (source := self._training.source) is not None:
            self.step = source.step or 0
            with in_framework(self._job):
                self._random = self._program.load(source.path, strict=not self._checker.adds_parts)
        self._training.loaded(self.step)
        attempt(_CHECKING, self._checker.note_position)  # the program may read ahead before its loop

    def _begin(self, other_total: bool) -> None:
        """Not in `keep`, since what the program sets up before its loop would replace the restored values.

        `other_total`: than at the save. A program that has skipped that phase has also skipped the code after it.
        """
        attempt(_CHECKING, self._checker.begin, self.step)
        if other_total:
            self._checker.note_difference(TOTAL)
        self._training.began(self.step)

    def steps(self, total: int) -> Iterator[int]:
        if not self._began and (total < self.step or self._program.has_left(total)):
            refuse = partial(self._checker.note_overwrite, self.step)
            self._passed = self._passed or PassedPhases(refuse)
            # After a total that the user has lowered, the program's end follows for the first time.
            PassedPhases.active = self._passed if total in self._program.phases.get("totals", ()) else None
            return
        if self._passed:  # the code between the phases has run again, on a state that has its effects
            PassedPhases.active = None
            self._load()
        saved, began = self._program.phases.get("now"), self._began
        self._passed, self._began = None, True
        attempt(_CHECKING, self._program.enter, total)
        if not began:
            self._begin(saved is not None and saved[1] != total)
        yield from self._train(total)

    def _train(self, total: int) -> Iterator[int]:
        progress = self._progress = attempt(_FEATURE, StepReporter.open, "loop")
        request = attempt(saving.FEATURE, saving.SaveRequest.listen, progress.rank) if progress else None
        if progress is not None:
            attempt(_FEATURE, progress.begin, self.step, int(total))
        batches = self._training.follow_batches(lambda: self._program.loader, lambda: self.step)
        batches.can_skip, position = self._program.can_skip, self._program.position
        batches.is_behind = lambda: position and position.discard
        self._program.begin(partial(self._fetched, batches))
        self._program.save_steps, self._program.total = self._save_steps, total
        if self._random:
            set_random_state(self._random)
            self._random = {}
        try:
            self._repeat_save(total)
            while self.step < total:
                self._mark(Phase.UNKNOWN)  # the loop's body may also evaluate
                attempt(_CHECKING, self._program.gradients.begin_step)
                yield from self._step(batches)
                leaves = (
                    self.step < total
                    and request is not None
                    and attempt(saving.FEATURE, request.due, self.step)
                )
                if self._snapshots is not None and not (leaves or outlives_run()):
                    self._mark(Phase.UNKNOWN)
                    ahead = following(save=self._saves(total), end=self.step == total)
                    self._snapshots.between_steps(self.step, ahead and ahead | Boundary.PENDING)
                if (leaves or self._saves(total)) and not outlives_run():
                    self._save(whole=bool(leaves))
                if leaves and request is not None:
                    request.leave(self._barrier)
        except GeneratorExit:  # `break`, or an exception in the loop's body
            if progress is not None:
                attempt(_FEATURE, lambda: progress.rank.update(left=True))
            raise
        finally:
            attempt(_CHECKING, partial(self._program.leave, early=self.step < total))
            self._program.begin(None)  # or the loader's position would keep the model in memory
            self._mark(Phase.UNKNOWN)
            for item in filter(None, (progress, request, batches)):
                attempt("closing a training", item.close)
        watch.run(watch.finish)
        self._training.saves.left()

    def report(self, loss: Any) -> None:
        attempt(STEPS, self._checker.note_loss, self.step + 1, loss)
        attempt(_loss.FEATURE, _loss.note, loss, True)
        if self._progress is not None:
            report = self._progress.report_tensor if hasattr(loss, "device") else self._progress.report
            attempt(_FEATURE, report, loss, self.step + 1)

    def _step(self, batches: Batches) -> Iterator[int]:
        if count := batches.skipped(self.step + 1):
            self._program.skip(self.step, count)
        else:
            attempt(_BATCHES, batches.begin_step)
            yield self.step
            attempt(STEPS, self._checker.note_loss, self.step + 1, None)  # unless it was reported
            if attempt(STEPS, self._program.end_step) is False:
                self._checker.step_differs(self.step + 1, (BATCH,), [])
        self.step += 1

    def _fetched(self, batches: Batches, trains: bool, batch: Any) -> None:
        attempt(STEPS, self._checker.note_batch, self.step + 1, batch)
        if trains:
            attempt(_BATCHES, batches.use, batch)

    def _mark(self, phase: Phase) -> None:
        if self._progress is not None:
            self._progress.mark(self.step, phase)

    def _barrier(self) -> None:
        if self._dist is not None:
            self._dist.barrier()

    def _saves(self, total: int) -> bool:
        return self.step == total or bool(self._save_steps and self.step % self._save_steps == 0)

    def _repeat_save(self, total: int) -> None:
        """The snapshot of a step precedes its save."""
        save = self._training.decision.save
        done = save is not None and save.step == self.step and save.reason != FLUSHED
        if self._training.from_snapshot and self._saves(total) and not done:
            self._save(whole=False)

    def _save(self, *, whole: bool) -> None:
        self._mark(Phase.SAVE)
        path, training = self._program.path(self.step), self._training
        training.saves.before_save(path, str(self.step))
        with in_framework(self._job):
            self._program.save(path)
            source = training.saves.record(path, self.step, whole=whole)
        self._barrier()
        if self._first:
            more = _KEPT - 1 if not training.decision.save and self.step <= self._save_steps else 0
            plan = [self._save_steps or sys.maxsize, None, more]
            training.saves.saved(path, self.step, source={**source, PLAN: plan})
            saves = of_kind(self._job.entries(), Kind.SAVED)
            own = [
                item.path
                for item in saves
                if item.framework == "loop" and item.folder == os.path.dirname(path)
            ]
            for old in set(own[:-_KEPT]) - set(own[-_KEPT:]):
                shutil.rmtree(old, ignore_errors=True)
