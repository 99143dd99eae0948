"""Finds the snapshot that one training of a custom script resumes from, and opens it on all ranks or on none."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from operator import methodcaller
from typing import Any

from ciuic_hook import this_process
from ciuic_hook.resume.record_files import load_own
from ciuic_hook.resume.run_context import RunContext
from ciuic_hook.resume.selection import DECISION_S, ResumeDecision
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, of_kind
from ciuic_hook.shared.snapshots.capture import View
from ciuic_hook.shared.snapshots.client import Client, coded, coded_reason
from ciuic_hook.shared.snapshots.names import PRIVATE, READS, original_path
from ciuic_hook.shared.snapshots.reading import ask, is_needed
from ciuic_hook.shared.snapshots.wire import Fields, SnapshotError
from ciuic_hook.shared.training.agreement import Ranks
from ciuic_hook.shared.training.choice import Tier


@dataclass
class Loaded:
    """An open snapshot. The framework reads `path` as it reads a checkpoint."""

    name: str
    step: int
    path: str
    record: dict[str, Any]  # this rank's

    def take_record(self) -> dict[str, Any]:
        """Once: it holds tensors."""
        record, self.record = self.record, {}
        return record


class SnapshotLoader:
    """Opens the snapshot to resume from, on all ranks or on none. See `TrainingSnapshots` for the order of calls."""

    def __init__(
        self, job: RunContext, ranks: Ranks, decision: ResumeDecision, program: StateAdapter
    ) -> None:
        self._job, self._ranks, self._program = job, ranks, program
        self._training, self._save = decision.start.training, decision.save
        self._view: View | None = None
        self._found: Fields = {}  # the server's reply, or why there is none
        self._step = -1  # of the open one

    def open(self) -> Loaded | None:
        """The newest. An older one than the chosen checkpoint does not count."""
        ranks, loaded = self._ranks, None
        if self._job.at[1] > 1:
            if ranks.decides:
                try:
                    self._found = self._find(self._save)
                finally:
                    ranks.publish("snapshot", self._found)
            else:
                self._found = ranks.receive("snapshot", DECISION_S)
        if "name" in self._found:
            step = self._found["manifest"]["step"]
            if ranks.all_true("opened", (loaded := self._open(step)) is not None, DECISION_S):
                self._step = step
            else:
                self.close()
                self._found, loaded = coded(coded_reason("snapshot_program.not_opened", step=step)), None
        attempt("starting the snapshot server", self._wake_server)
        ranks.arrives_last("snapshots")  # from here on, the others count on this rank's votes
        return loaded

    def _wake_server(self) -> None:
        with contextlib.suppress(OSError), contextlib.closing(self._connect()) as client:
            client.wake()

    def source(self, step: int, *, on_disk: bool) -> Fields:
        """For the record of a generation that has begun at this step."""
        tier = self._found["tier"] if step == self._step else Tier.DISK.value if on_disk else ""
        why = {
            key: value for key, value in self._found.items() if key.startswith(("problem", "code", "args"))
        }
        return {"tier": tier, **why}

    def _connect(self) -> Client:
        client = Client.connect(self._job.snapshot_variables(self._training), self._ranks.rank)
        assert client is not None
        if (rank := this_process.current()) is not None:
            client.waiting = rank.page.tick
        return client

    def _find(self, save: LedgerEntry | None) -> Fields:
        job, training = self._job, self._training
        try:
            floor = (save.step or 0) - 1 if save else -1
            found = ask(self._connect, lambda client: client.find_newest(training=training, newer_than=floor))
        except SnapshotError as error:
            return coded(error.args[0]) or {"problem": error.args[0]}
        if "name" not in found:
            return found
        if found["manifest"]["world_size"] != self._ranks.size:
            return {}
        if reason := self._failure(found["name"], found["manifest"]["step"]) or self._program.obstacle():
            return coded(reason)
        job.report(
            job.entry(Kind.LOADING, training=training, save=found["name"], step=found["manifest"]["step"])
        )
        return found

    def _failure(self, name: str, step: int) -> str:
        """Why an earlier start has rejected this snapshot, if so. The supervisor judges failures during a load."""
        for item in of_kind(self._job.entries(), Kind.REJECTED, self._training):
            if item.save == name:
                return coded_reason("snapshot_program.differs", step=step, names=item.reason)
        return ""

    def _open(self, step: int) -> Loaded | None:
        job, found, record = self._job, self._found, dict[str, Any]()
        folder = os.path.join(job.mailbox, f"snapshot-{os.getpid()}-{job.trainings}-load")
        try:
            self._view = view = View(folder, os.path.basename(self._program.path(step)))
            for file, holders in sorted(found["holders"].items(), key=lambda item: PRIVATE not in item[0]):
                path, descriptor = original_path(file, found["manifest"]["facts"]), None
                if is_needed(path, self._ranks.rank, found["ranks"][file]) or path in record.get(READS, ()):
                    descriptor = ask(self._connect, methodcaller("open_file", found["name"], file, holders))
                if not path.startswith(PRIVATE):
                    view.add(path, descriptor)
                elif descriptor is not None:
                    with os.fdopen(descriptor, "rb"):
                        record |= load_own(f"/proc/self/fd/{descriptor}")
        except Exception as error:  # the checkpoint on disk is still there
            note(f"the snapshot of step {step} cannot be opened: {type(error).__name__}: {error}")
            return None
        return Loaded(found["name"], step, view.path, record)

    def close_large_files(self) -> None:
        """A save may follow before the first step. Trainer has yet to read the state of the random generators."""
        if self._view is not None:
            self._view.close_large_files()

    def close(self) -> None:
        if self._view is not None:
            self._view.close()
            self._view = None
