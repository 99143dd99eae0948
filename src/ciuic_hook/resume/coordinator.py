"""Resumes one call of Trainer's `train`, Lightning's `fit` or a loop, and continues only if the state is the same."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any, NoReturn

from ciuic_hook.resume.checking import FEATURE as _CHECKING
from ciuic_hook.resume.checking import Checker, Findings
from ciuic_hook.resume.run_context import RunContext, stop
from ciuic_hook.resume.saves import SaveRecorder
from ciuic_hook.resume.selection import ResumeDecision
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.runtime import workers
from ciuic_hook.runtime.batches import Batches
from ciuic_hook.shared.log import attempt, exit_with_note, note
from ciuic_hook.shared.saves.ledger import FLUSHED, Kind, LedgerEntry, of_kind
from ciuic_hook.shared.saves.protection import damaged
from ciuic_hook.shared.saves.records import find_record
from ciuic_hook.shared.snapshots.names import RECORD, WEIGHTS_ONLY
from ciuic_hook.shared.training.agreement import Ranks
from ciuic_hook.shared.training.choice import Tier
from ciuic_hook.shared.verification.result import WEIGHTS, Check, Outcome, decide, refusal, reported
from ciuic_hook.snapshots.interface import TrainingSnapshots
from ciuic_hook.snapshots.loader import Loaded, SnapshotLoader
from ciuic_hook.snapshots.taker import FEATURE as _SNAPSHOTS
from ciuic_hook.snapshots.taker import SnapshotTaker
from ciuic_progress import ExitCode

_REPORTING = 4  # ranks that report findings, besides rank 0
_EXPECTED = "expected"  # in the source of a check that has stopped at a repeated step: by rank


class ResumeCoordinator:
    """Coordinates one rank's resume. In order: the framework loads `source`, then `loaded`, then `began`."""

    def __init__(
        self, job: RunContext, ranks: Ranks, decision: ResumeDecision, program: StateAdapter
    ) -> None:
        self._job, self._ranks, self._start, self.decision = job, ranks, decision.start, decision
        workers.begin_training()
        self.needs_check = False  # the program's own load has failed
        self.checker = checker = Checker(program, ranks.rank, ranks.size, decision.match, self._repeated)
        checker.automatic = job.settings.automatic
        checker.keeps_changes = checker.automatic and not self._start.path  # else its framework decides
        self.saves = SaveRecorder(job, ranks, decision, checker)
        self.snapshots: TrainingSnapshots | None = None
        self.snapshot: Loaded | None = attempt(_SNAPSHOTS, self._open_snapshots, program)
        had_ended = self._start.again or self._start.step
        if had_ended and self.source is None and job.settings.guards_progress and not decision.match.by_user:
            self.refuse("finished")
        checker.saved = self.snapshot.take_record() if self.snapshot else self._record_of(decision.save)
        checker.earlier = self._record_of(decision.own_save if self.from_snapshot else None)
        for item in of_kind(job.entries(), Kind.CHECKED, self._start.training) if checker.saved else ():
            checker.steps.known += item.source.get(_EXPECTED, {}).get(str(ranks.rank), [])

    def _open_snapshots(self, program: StateAdapter) -> Loaded | None:
        job, ranks, decision = self._job, self._ranks, self.decision
        if not job.settings.snapshot_socket or decision.start.reason or decision.start.again:
            return None
        loader = SnapshotLoader(job, ranks, decision, program)
        taker = SnapshotTaker(job, ranks, decision, program, self.checker, self.saves)
        snapshots = TrainingSnapshots(loader, taker)
        found, self.snapshots = snapshots.open(), snapshots
        taker.resumed = found.name if found else ""
        return found

    def _record_of(self, save: LedgerEntry | None) -> dict[str, Any]:
        name, run = save.source.get(RECORD, "") if save else "", os.environ["CIUIC_RUN_DIR"]
        return self.checker.read(find_record(run, save.folder, save.training, name)) if save else {}

    @property
    def source(self) -> Loaded | LedgerEntry | None:
        """What the framework is to load: its `path`, at its `step`."""
        return self.snapshot or self.decision.save

    @property
    def from_snapshot(self) -> bool:
        """Whether it resumes from one, in memory or flushed."""
        return bool(self.snapshot or (self.decision.save and self.decision.save.reason == FLUSHED))

    def follow_batches(
        self, loader: Callable[[], Any], step: Callable[[], int], per_step: int = 0
    ) -> Batches:
        """The caller closes it."""
        return Batches(self._start.training, self.decision.retry.skips, loader, step, per_step)

    def refuse(self, reason: str) -> NoReturn:
        """`reason`: one of OBJECTIONS."""
        stop(self._job.objection(self._start, reason))

    def loaded(self, step: int) -> None:
        """Before the callbacks that begin the training."""
        if self.source is None or step != self.source.step:
            self.checker.saved = {}
        attempt(_CHECKING, self.checker.loaded)

    def began(self, step: int) -> None:
        """Before the first step: check a resume, and report the step at which training continues."""
        job, save = self._job, self.decision.save
        guards = self._ranks.first and job.settings.protect and not self._start.repeat
        if guards and save and step < (save.step or 0):  # the program has chosen for itself
            stop(job.refusal(Kind.BEHIND, save))
        if step:
            self._verify(step)
        source = self.snapshots.began(step, on_disk=save is not None) if self.snapshots else {}
        if not self._ranks.first:
            return
        source = source or ({"tier": Tier.DISK.value} if save and step else {})
        job.report(replace(self._start, serial=self._start.serial + 1, step=step, source=source))
        if self.snapshot and self.snapshot.step == step:
            note(f"resuming from a snapshot in memory (step {step})")
        elif save is not None and job.settings.automatic:
            note(f"resuming from {save.path} (step {step})")

    def _verify(self, step: int) -> None:
        """Ends the process unless training may continue."""
        job, save, own = self._job, self.decision.save, self.decision.own_save
        found: Findings = attempt(_CHECKING, self.checker.conclude) or Findings(
            Check(step, lost=(*[WEIGHTS] * self.needs_check, *self.checker.unrestored), unchecked=(WEIGHTS,))
        )
        check, older = found.check, self.from_snapshot and own is not None and not damaged(own)
        elsewhere = found.in_checkpoint if older and own and WEIGHTS_ONLY not in own.source else ()
        if WEIGHTS in check.lost and (older or (self.snapshot and save)):  # nothing else can be trusted then
            elsewhere = check.lost
        unprotected = [WEIGHTS] * (not job.settings.protect and WEIGHTS not in elsewhere)
        decision = decide(check, [*job.settings.accepted, *unprotected], elsewhere)
        listed = ", ".join((found.weights or decision.names)[:3])
        if decision.outcome is Outcome.OTHER_CANDIDATE and self.source:
            rejection = {"training": self._start.training, "save": self.source.name, "reason": listed}
            job.report(job.entry(Kind.REJECTED, **rejection))
            text = f"the state differs from the snapshot's ({listed}); the next start does not use it"
            exit_with_note(ExitCode.FAILED, text)
        if decision.outcome is Outcome.STOP and WEIGHTS in decision.names:
            path, kept = (save.path, job.protection.kept_path(save)) if save else (self._start.folder, "")
            facts = {"training": self._start.training, "path": path, "step": check.step}
            job.report(job.entry(Kind.BEHIND, kept=kept, reason=listed, **facts))
            note(f"the loaded weights differ from those of step {check.step} ({listed})")
        self._conclude(reported(check, decision), self._start.serial - 2)  # the agent relays it first

    def _repeated(self, check: Check, *, conclusive: bool, first_pass: list[Any]) -> None:
        """A flushed snapshot has no log of the first pass, so the entry keeps it for the next start."""
        conclusive &= not (self.decision.retry.skips and check.differs)
        decision = decide(check, self._job.settings.accepted if conclusive else ["*"])
        self._conclude(reported(check, decision), expected=first_pass)

    def _conclude(self, check: Check, serial: int = 0, expected: Any = ()) -> None:
        """All ranks may find the same. The agent writes a snapshot to disk before a stopped job ends."""
        ranks = self._ranks
        found = check.lost or check.differs or check.unchecked
        if ranks.first or (found and ranks.arrival(f"findings/{check.stops}/{check.differs}") <= _REPORTING):
            source = {**asdict(check), **({_EXPECTED: {ranks.rank: expected}} if check.stops else {})}
            entry = self._job.entry(Kind.CHECKED, training=self._start.training, source=source)
            self._job.report(replace(entry, serial=serial - ranks.rank) if serial else entry)
        if check.stops:
            exit_with_note(ExitCode.REFUSED, refusal(check))
