"""Takes the snapshots of one training of a custom script, between its steps.

Ranks vote in one small all-reduce, and only at steps at which a snapshot may be due. It shares the training's process
group, where a call that one rank omits or adds would meet the others' gradients. So whether a rank enters a collective
depends only on the last vote, the step and its boundary. All else is guarded: after an error, a rank makes the same
calls as the others until the next vote, which ends the snapshots.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from ciuic_hook import this_process
from ciuic_hook.resume.checking import Checker
from ciuic_hook.resume.run_context import RunContext
from ciuic_hook.resume.save_errors import TRIAL, pickle_error
from ciuic_hook.resume.saves import Order, SaveRecorder
from ciuic_hook.resume.selection import ResumeDecision
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.runtime.numerics import watch
from ciuic_hook.runtime.patching import is_compiling
from ciuic_hook.shared.log import attempt, from_a_signal, note
from ciuic_hook.shared.measuring.stopwatch import saving
from ciuic_hook.shared.progress import Capability, NullPage, Phase, ProgressRecord, offer
from ciuic_hook.shared.saves.ledger import Kind
from ciuic_hook.shared.snapshots.capture import Files
from ciuic_hook.shared.snapshots.client import Client, coded, coded_reason
from ciuic_hook.shared.snapshots.names import AGAIN, stored_name, tag_of
from ciuic_hook.shared.snapshots.schedule import Boundary, Risks, Urgency, urgency
from ciuic_hook.shared.snapshots.wire import Fields
from ciuic_hook.shared.snapshots.writer import SnapshotWriter, State
from ciuic_hook.shared.training.agreement import Ranks, Votes
from ciuic_hook.shared.verification.tensors import addresses
from ciuic_hook.snapshots.dcp_files import DcpFiles

if TYPE_CHECKING:
    from typing import Unpack

    from ciuic_hook.shared.log import Arguments

FEATURE = "taking snapshots"
_VOTE_S = 2.0  # at least so often, as the server may want its memory back
_REASON_S = 10.0


class _Vote(NamedTuple):
    """The ranks agree on the highest value of each. For the first four, see `Votes` and `Pace`."""

    no_snapshot: int = False
    snapshot_missed: int = False
    remaining: int = 0
    interval: int = 0
    saved: int = 0  # the step of the newest complete save, which one rank knows
    lacking: int = False  # a resume from it may lose state
    unserved: int = False  # the node's server has not agreed to take snapshots, so the state is not read
    ends: int = False


class SnapshotTaker:
    """Takes a training's snapshots. All ranks enter the same collectives; see `TrainingSnapshots` for the calls."""

    def __init__(
        self,
        job: RunContext,
        ranks: Ranks,
        decision: ResumeDecision,
        program: StateAdapter,
        checker: Checker,
        saves: SaveRecorder,
    ) -> None:
        self._job, self._ranks, self._decision, self._start = job, ranks, decision, decision.start
        self._program, self._checker, self._saves = program, checker, saves
        self._serial = partial(saves.serial, Order.FLUSHED)  # of the entry for a checkpoint written now
        self.resumed = ""  # the name of the snapshot that was loaded
        self._folder = os.path.join(job.mailbox, f"snapshot-{os.getpid()}-{job.trainings}")
        self._writer: SnapshotWriter | None = None
        self._ending = ""  # why this rank votes to end the snapshots
        self._taken = (-1, 0)  # the step of the last snapshot, and the number of earlier ones of that step
        self._boundary = Boundary.PLAIN  # of the last snapshot
        self._tried = self._warned = False  # the program's save, and that it will fail
        self._saved = 0  # the step of the newest save that all ranks know of
        self._risks = Risks(decision.retry)
        self._vote_at: float = float("inf") if decision.start.repeat else 0
        self._voted = -1  # the step of the last vote
        self._last = (0, 0.0)  # the last step, and when training went on after it
        self._hook: Any = None
        self._host_bytes = 0
        self._dcp = DcpFiles(ranks.rank, partial(ranks.highest, device=program.device))
        self._page: ProgressRecord = NullPage()
        self._place: Any = None  # a directory by which an agent can tell that it sees the same file system

    def between_steps(self, step: int, boundary: Boundary) -> None:
        earlier = self._boundary if self._taken[0] == step else None
        large = self._writer is not None and self._writer.is_large
        due = urgency(boundary, earlier, risky=self._risks.follow(step, boundary), large=large)
        if self._writer is not None and self._vote_at < float("inf"):
            self._guarded(self._count_steps, step - self._last[0], time.perf_counter() - self._last[1])
        if due and self._vote_at < float("inf"):
            self._vote_at = step
        if step >= self._vote_at and (self._voted >= 0 or self._begin(step)):
            phase = self._page.read().phase
            self._vote(step, boundary, due)
            self._page.enter(phase)  # its time limit depends on it
        if Boundary.SAVE in boundary and self._vote_at < float("inf"):
            self._vote_at = step + 1  # to learn of the save
        self._last = (step, time.perf_counter())

    def _count_steps(self, count: int, seconds: float) -> None:
        assert self._writer is not None
        if not count:
            self._writer.pace.passed(seconds)
        for _ in range(count):
            self._writer.pace.stepped(seconds / count)

    def _begin(self, step: int) -> bool:
        """After the first step, so every rank has loaded. False if one of them will never vote."""
        self._guarded(self._open)
        self._guarded(self._count_steps, 1, 0.0)
        self._voted = step - 1
        if absent := self._guarded(self._ranks.all_arrived, "snapshots") is False:
            self._ending = coded_reason("snapshot_program.not_all_ranks")
            self._end()
        return not absent

    def _open(self) -> None:
        job, training = self._job, self._start.training
        # Had this start failed too, these would have remained the newest state.
        for name in self._decision.suspects if self._ranks.first else ():
            job.report(job.entry(Kind.BYPASSED, training=training, save=name))
        self._page = page = rank.page if (rank := this_process.current()) else self._page
        self._writer = writer = SnapshotWriter(
            self._ranks.rank,
            self._program.device,
            page,
            interval=job.settings.snapshot_interval,
            resumed=self.resumed,
            environment=job.snapshot_variables(training),
            ahead=False,
        )
        offer(page, Capability.SNAPSHOTS, offered=writer.enabled)
        register = sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook
        self._hook = register(partial(_before_optimizer_step, writer))

    def _vote(self, step: int, boundary: Boundary, due: Urgency) -> None:
        own = None if self._ending else self._guarded(self._own_vote, due)
        if own is None:
            self._guarded(lambda: self._ranks.publish("snapshots/reason", coded(self._ending)))
        vote = [*map(int, own or _Vote(ends=True))]
        agreed = _Vote(*self._ranks.highest(vote, self._program.device))
        if agreed.ends:
            self._end()
            return
        assert self._writer is not None
        waits = due is Urgency.DEMAND or not self._writer.is_large or Boundary.PENDING in boundary
        self._vote_at = step + (max(1, agreed.remaining) if agreed.no_snapshot else agreed.interval)
        self._voted = step
        if agreed.saved > self._saved:
            self._saved, self._vote_at = agreed.saved, step + 1 if agreed.lacking else self._vote_at
            self._risks.saved(lacking=bool(agreed.lacking))
            self._guarded(self._count_save, step, agreed)
        self._guarded(self._writer.due, agreed)
        if not agreed.no_snapshot or not (self._tried or agreed.unserved):
            self._collect(step, boundary, takes=not agreed.no_snapshot)
        if due >= Urgency.REPEAT and not agreed.no_snapshot:
            if waits:
                self._guarded(self._writer.finish_copy)
            # A failure may follow, so the snapshot must be complete on all ranks before any goes on.
            self._ranks.highest([0], self._program.device)

    @saving()
    def _collect(self, step: int, boundary: Boundary, *, takes: bool) -> None:
        """Without `takes`, only to try the program's save."""
        if not self._tried:  # as slow as a save, and its length has yet to be learned
            self._page.enter(Phase.SAVE)
        self._tried = True
        started, collect = time.perf_counter(), partial(self._program.collect, self._folder)
        if not self._program.uses_dcp:
            collected = self._guarded(lambda: (collect(),) * 2)
        else:  # it has collectives, and makes them after an error too
            collected = self._guarded(self._dcp.collect, collect)
        if takes:
            self._taken = (step, self._taken[1] + 1 if self._taken[0] == step else 0)
            self._boundary = boundary
        if takes and collected:
            self._guarded(self._take, step, started, *collected)
        if collected and self._ranks.first and not self._warned:
            before = step - (Boundary.PENDING in boundary)
            attempt(TRIAL, self._report_save_error, before, collected[0], takes)

    def _own_vote(self, due: Urgency) -> _Vote | None:
        """None if the snapshots must end."""
        assert self._writer is not None
        pace, saves = self._writer.pace, self._saves
        if due is Urgency.REPEAT:
            pace.hurry()
        pace.demanded = due is Urgency.DEMAND
        obstacle, most = self._program.obstacle(), max(1, int(_VOTE_S / max(pace.step_s, 1e-3)))
        votes = Votes() if obstacle else self._writer.before_update(Votes())
        self._ending = obstacle or self._writer.reason
        lacking = saves.lacks_state or not self._program.saves_suffice()
        spared = saves.step > self._saved and due < Urgency.REPEAT and not (lacking or pace.fixed)
        vote = _Vote(
            no_snapshot=votes.no_snapshot or spared,
            snapshot_missed=votes.snapshot_missed,
            remaining=min(most, pace.remaining),
            interval=min(most, pace.interval),
            saved=saves.step,
            lacking=lacking,
            unserved=not self._writer.is_served,
        )
        return None if self._ending else vote

    def _count_save(self, step: int, agreed: _Vote) -> None:
        """A restart prefers a checkpoint to an older snapshot, so one that may lack state needs a newer snapshot."""
        assert self._writer is not None
        pace = self._writer.pace
        if not agreed.lacking:
            pace.saved(step - agreed.saved)
        elif self._taken[0] < agreed.saved and not pace.fixed:
            pace.hurry()

    def _take(self, step: int, started: float, given: Files, files: Files) -> None:
        """`given`: by the program. `files`: the same, with DCP's own files."""
        assert self._writer is not None
        program, training = self._program, self._start.training
        name = "step-{:09d}-a{:04d}-g{:04d}".format(step, *self._job.at) + AGAIN * self._taken[1]
        os.makedirs(logs := os.path.join(self._job.mailbox, "steps"), exist_ok=True)
        own = self._checker.files(given, os.path.join(logs, f"{training}-{name}-{self._ranks.rank}"), step)
        early_paths, early_tensors = program.early(files)
        self._host_bytes = self._host_bytes or program.host_bytes()
        large = program.device.type == "cuda" or self._writer.is_large
        checks_later = self._writer.overlaps and program.device.type == "cpu" and not watch.broken
        state = State(
            self._manifest(step, tag_of(files)),
            {stored_name(training, path): content for path, content in {**files, **own}.items()},
            [stored_name(training, path) for path in (*early_paths, *own)],
            early_tensors,
            stable={*addresses(program.parameters()), *addresses(program.optimizers().state())}
            if large
            else (),
            sound=watch.are_finite if checks_later else lambda: True,
            reserve=partial(max, self._host_bytes),
        )
        broken = not checks_later and watch.run(watch.is_broken)
        self._writer.store(name, None if broken else lambda: state, started=started)
        if not self._writer.enabled:
            self._ending = self._writer.reason

    def _report_save_error(self, step: int, files: Files, taken: bool) -> None:
        """Unless a snapshot of the program's files has succeeded, they are pickled as in a save."""
        program, error = self._program, self._program.save_error
        if (self._ending or not taken) and not error and program.saves_optimizer():
            error = pickle_error([item for item in files.values() if isinstance(item, dict)])
        if error and (due := program.next_save(step)) is not None:
            self._warned = True
            self._job.report(self._job.entry(Kind.SAVE_ERROR, serial=self._serial(), step=due, reason=error))

    def _manifest(self, step: int, tag: str) -> Fields:
        start, path = self._start, self._program.flush_path(step)
        folder, name = os.path.split(path)
        # The program's save is yet to write that path.
        if Boundary.PENDING in self._boundary and not name.startswith("ciuic-"):
            path = os.path.join(folder, f"ciuic-{name}")
        if not self._ranks.first:
            place = {"anchor": "", "inode": 0}
        elif (place := self._place) is None or not path.startswith(place["anchor"]):
            anchor = os.path.dirname(path)
            while not os.path.isdir(anchor):
                anchor = os.path.dirname(anchor)
            place = self._place = {"anchor": anchor, "inode": os.stat(anchor).st_ino}
        facts = {
            "training": start.training,
            "framework": start.framework,
            "serial": self._serial(),
            "path": path,
            "tag": tag,
        }
        numbers = {
            "step": step,
            "attempt": start.attempt,
            "generation": start.generation,
            "world_size": self._ranks.size,
        }
        return {
            "run": "",
            "tokens": 0,
            "position": 0,
            "skip_windows": [],
            **numbers,
            "facts": {**facts, **place},
        }

    def _guarded(self, work: Callable[[Unpack[Arguments]], Any], *arguments: Unpack[Arguments]) -> Any:
        try:
            return work(*arguments)
        except Exception as error:  # the next vote ends the snapshots
            if from_a_signal(error):
                raise
            note(f"snapshots end: {type(error).__name__}: {error}")
            self._ending = self._ending or Client.failure(error)
            return None

    def _end(self) -> None:
        """Every node gives its part up, and shows the same reason."""
        reason = self._ending
        if not reason:
            with contextlib.suppress(Exception):
                told = self._ranks.receive("snapshots/reason", _REASON_S)
                reason = coded_reason(told["code"], **told["args"])
        if self._writer is not None:
            self._guarded(self._writer.give_up, reason)
        self.close()

    def close(self) -> None:
        self._vote_at = float("inf")
        for close in (
            self._hook and self._hook.remove,
            self._writer and partial(offer, self._page, Capability.SNAPSHOTS, offered=False),
            self._writer and self._writer.close,
        ):
            if close:
                self._guarded(close)


def _before_optimizer_step(writer: SnapshotWriter, *_: object) -> None:
    if not is_compiling():
        writer.finish_copy(wholly=False)
