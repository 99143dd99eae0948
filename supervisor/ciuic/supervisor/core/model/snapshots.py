"""Which snapshots the agents hold, and when a restart must not use them."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.history import AttemptHistory, GenerationHistory, History
from ciuic.formats.layout import by_number
from ciuic.formats.snapshots.records import Tier
from ciuic.formats.snapshots.report import Mode
from ciuic.messages import Message, code_of
from ciuic.messages.compose import byte_count
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.progress_sources import STOPPED
from ciuic.supervisor.core.model.reduced import shape_failed
from ciuic.supervisor.core.model.replay import Answer, answer_of, is_confirmed

# GPU hardware faults are fail-stop: the copy to the host fails with them, and no later snapshot completes. The
# exception is the error of which the driver says that the corrupt data has spread.
_UNCONTAINED = re.compile(r"(?i)\buncontained\b|\bXid 95\b")
# They have no signature because the machine may cause them, but so may the state.
_MAY_BE_THE_STATE = frozenset({Cause.HANG, Cause.COMM_TIMEOUT, Cause.GPU_ERROR, Cause.HOST_OOM})
_FROM_OUTSIDE = frozenset(
    {Cause.SIGNAL, Cause.NODE_FAILURE, Cause.TIME_LIMIT, Cause.PREEMPTED, Cause.CANCELLED}
)
IN_MEMORY = frozenset({Tier.MEMORY, Tier.PEER})
LOADING = "loading"  # in a failure's limits: the step of the snapshot that a script was loading
_RESTARTING = "snapshot_server.exited"
_NO_MEMORY = frozenset(
    {
        "snapshot_server.no_room",
        "snapshot_server.pressure",
        "snapshot_server.allocation_failed",
        "snapshot_server.after_oom",
    }
)


@dataclass(frozen=True, kw_only=True)
class Degraded:
    """Nodes whose snapshots are off, or not replicated, with the most serious of their reasons."""

    mode: Mode
    nodes: tuple[str, ...]
    reason: str

    @property
    def lacks_memory(self) -> bool:
        return _memory_needed(self.reason) is not None

    @property
    def is_inherent(self) -> bool:
        """The program cannot have snapshots, which is no fault."""
        return code_of(self.reason).startswith("snapshot_program.")

    @property
    def restarting(self) -> bool:
        """The server has ended, and its agent replaces it within seconds."""
        return code_of(self.reason) == _RESTARTING


def distrust(history: History, before: tuple[int, int] | None = None) -> str:
    """Why the generation `before`, by default the next one, must resume from disk; "" if it may use snapshots."""
    reasons = (
        _corrupt(history, item) or failed_from_snapshot(history, item)
        for item in _since_resume(history, before)
    )
    return next(filter(None, reasons), "")


def corruption(history: History) -> str:
    """Why the snapshots must not even be written to disk; "" if nothing speaks against that."""
    return next(filter(None, (_corrupt(history, item) for item in _since_resume(history, None))), "")


def _since_resume(history: History, before: tuple[int, int] | None) -> Iterator[GenerationHistory]:
    """Newest first, back to one that has recorded its resume point. The lineage excludes the snapshots before that."""
    for at, generation in newest_first(history):
        if before is None or at < before:
            yield generation
            if generation.resume_step is not None:
                return


def retry_steps(history: History, at: tuple[int, int]) -> tuple[int, int]:
    """`failed_step` and `suspect_step` for the generation `at`. A user who resumes gets the newest state."""
    resumed = max((item.number for item in history.attempts if resumed_by_user(item)), default=0)
    failed = (item for item in _since_resume(history, at) if item.failure and item.failure.attempt >= resumed)
    suspects = (_suspicion(history, item)[1] for item in failed)
    failures = [it.verdict for it in history.failures if (it.verdict.attempt, it.verdict.generation) < at]
    kills = [item.step for item in failures if item.cause == Cause.SIGNAL]
    recurs = (it.step for it in reversed(failures) if _may_recur(it) or kills.count(it.step) > 1)
    return max(0, next(recurs, 0)), next(filter(None, suspects), 0)


def resumed_by_user(attempt: AttemptHistory) -> bool:
    """Journals of release 0.1.0 have the text without a code."""
    reason = attempt.reason
    return code_of(reason) == "request.resumed_by" if code_of(reason) else reason.startswith("resumed by")


def failed_from_snapshot(history: History, generation: GenerationHistory | None) -> str:
    """Why the snapshot that this generation resumed from may have caused its failure; "" if nothing suggests it."""
    return _suspicion(history, generation)[0] if generation else ""


def _suspicion(history: History, generation: GenerationHistory) -> tuple[str, int]:
    """That reason, and the step of the snapshot that is in doubt."""
    failure = generation.failure
    if failure is None or not is_own_failure(failure) or shape_failed(history, failure):
        return "", 0
    if generation.failed_warm_start or failure.entry == "ciuic-refused-checkpoint":  # nothing older is left
        return "", 0
    if step := failure.limits.get(LOADING):
        return Message("snapshot_program.failed_to_load", step=step), step
    if generation.tier not in IN_MEMORY or (first := _first_after_snapshot(history, failure)) is None:
        return "", 0
    if failure.step <= (loaded := first.resume_step or 0):
        return Message("recovery.no_step", step=loaded), loaded
    doubtful = first is not generation and not (first.check and first.check.result == "verified")
    return (Message("recovery.repeated", step=failure.step), loaded) if doubtful else ("", 0)


def _first_after_snapshot(history: History, failure: Judged) -> GenerationHistory | None:
    """The generation that first failed at this step, if it had loaded a snapshot and an older checkpoint is the newest.

    Otherwise a retry from disk can prove nothing.
    """
    chain = [item for at, item in newest_first(history) if at <= (failure.attempt, failure.generation)]
    place = max(n for n, item in enumerate(chain) if item.failure and _at_same_step(item.failure, failure))
    saved = any(item.saved for item in chain[: place + 1])
    return chain[place] if chain[place].tier in IN_MEMORY and not saved else None


def unsaved_step(history: History, observation: Observation) -> int | None:
    """The step of the newest sound snapshot of which a live agent holds a part, if no checkpoint is as new."""
    steps = [observation.snapshots[node].step for node in holders(history, observation)]
    return (
        max(steps) if steps and max(steps) > step_on_disk(observation) and not corruption(history) else None
    )


def step_on_disk(observation: Observation) -> int:
    return found.step - found.weights_only if (found := observation.checkpoint) else 0


def awaited_room(history: History, observation: Observation) -> str:
    """What a flush lacks while it waits for room on a disk; "" if none does."""
    for node, report in observation.snapshots.items():
        if report.full_folder and node in holders(history, observation):
            room = byte_count(report.needed_bytes)
            return Message("recovery.no_room", folder=report.full_folder, step=report.step, room=room)
    return ""


def restart_step(history: History, observation: Observation, *, replicated: bool = True) -> int | None:
    """The step of the snapshot that a restart now would probably resume from; None if it would resume from disk."""
    step = unsaved_step(history, observation)
    if step is None or distrust(history):
        return None
    live, reports = holders(history, observation), observation.snapshots
    parts = {node: report.mode for node, report in reports.items() if report.step >= 0}
    lost = [mode for node, mode in parts.items() if node not in live and node in observation.members]
    off = any(reports[node].mode is Mode.OFF for node in observation.members if node in reports)
    return None if off or (lost and (not replicated or Mode.LOCAL in lost)) else step


def holders(history: History, observation: Observation) -> frozenset[str]:
    """Nodes with a snapshot server whose agent is not known to have left or to be lost."""
    attempt = history.attempt(observation.attempt)
    if not observation.snapshots or observation.job.state.ended or attempt is None or attempt.ended:
        return frozenset()
    failures = (item.failure for item in attempt.generations if item.failure)
    lost = {node for item in failures if item.cause == Cause.NODE_FAILURE for node in item.nodes}
    newest = attempt.newest
    if newest is not None and newest.failure is None:  # a node may have come back
        lost -= set(newest.members)
    live = {
        seen.node for seen, beat in observation.agents if seen.alive is not False and beat.done_code is None
    }
    return frozenset(live.intersection(observation.snapshots) - lost)


def degraded(history: History, observation: Observation, *, ended: bool = False) -> tuple[Degraded, ...]:
    """The live members that keep no snapshots or do not replicate them. `ended`: also those that have left."""
    groups: dict[Mode, list[str]] = defaultdict(list)
    reporting = frozenset(observation.snapshots) if ended else holders(history, observation)
    for node in reporting.intersection(observation.members):
        groups[observation.snapshots[node].mode].append(node)
    found = ((mode, tuple(sorted(groups[mode], key=by_number))) for mode in (Mode.OFF, Mode.LOCAL))
    return tuple(
        Degraded(
            mode=mode,
            nodes=nodes,
            reason=max((observation.snapshots[node].reason for node in nodes), key=_seriousness),
        )
        for mode, nodes in found
        if nodes
    )


def _seriousness(reason: str) -> tuple[bool, float]:
    """All nodes have the same settings, so only the largest need is enough for all."""
    needed = _memory_needed(reason)
    return code_of(reason) != _RESTARTING, -1.0 if needed is None else needed


def _memory_needed(reason: object) -> float | None:
    """The GB that a lack of memory on this node or its peer asks for, 0 if unknown; None for other reasons."""
    if not isinstance(reason, Message):
        return None
    if reason.code in _NO_MEMORY:
        return float(reason.args.get("needed", 0))
    return _memory_needed(reason.args.get("reason"))


def newest_first(history: History) -> Iterator[tuple[tuple[int, int], GenerationHistory]]:
    """All generations, each with its (attempt, generation)."""
    for attempt in reversed(history.attempts):
        for generation in reversed(attempt.generations):
            yield (attempt.number, generation.number), generation


def _corrupt(history: History, generation: GenerationHistory) -> str:
    """Why the state may have gone bad some steps before this generation failed."""
    failure, at = generation.failure, generation.failed_at
    if failure is None or at is None or is_confirmed(failure):
        return ""
    if "rejected" in failure.limits:
        return failure.reason
    if answer_of(failure) == Answer.MISMATCH:
        return Message("integrity.not_verified")
    diverging = any(
        notice.seen.verdict == VerdictKind.DIVERGING
        and notice.seen.cause != Cause.LOSS_SPIKE  # it may never end, and the program saves that state too
        and notice.at <= at
        and (notice.over_at is None or at < notice.over_at)
        for notice in history.notices.values()
    )
    if diverging or failure.verdict == VerdictKind.DIVERGED or failure.cause == Cause.NAN:
        return Message("recovery.after_divergence")
    if failure.cause == Cause.GPU_HARDWARE and any(
        map(_UNCONTAINED.search, (failure.reason, *failure.lines))
    ):
        return Message("recovery.after_uncontained")
    return ""


def cannot_write(failure: Judged) -> bool:
    return failure.cause == Cause.DISK_FULL or failure.entry == "checkpoint-write-failed"


def is_own_failure(failure: Judged) -> bool:
    """False for what comes from outside: a signal, a lost node, the network, a full disk."""
    if cannot_write(failure) or failure.limits.get("os_state") in STOPPED:
        return False
    return bool(failure.signature) or failure.cause in _MAY_BE_THE_STATE


def _may_recur(failure: Judged) -> bool:
    """Whether it may have to do with its step."""
    return bool(failure.signature) or failure.cause not in _FROM_OUTSIDE


def _at_same_step(other: Judged, failure: Judged) -> bool:
    """One bad batch may show as a hang, a timeout or an error, and in another rank each time."""
    return other is failure or (other.step == failure.step > 0 and _may_recur(other))
